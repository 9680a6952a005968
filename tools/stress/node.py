"""The program that each node of a stress test runs. `Nodes.start` passes its settings as a JSON argument.

The node prints its address and logs to standard error. Each line of standard input sets the extra delay of
every disk sync, in seconds, and is answered with a status report. The node shuts down gracefully on SIGTERM,
or when its input is closed.
"""

import asyncio
import faulthandler
import json
import logging
import signal
import sys
import time
from importlib import import_module
from typing import Any, override

from casty import TLS, DistributedActorSystem
from casty.base import platform
from casty.base.disk import Disk
from casty.cli.console import program


class SlowDisk(Disk):
    """A disk that delays each sync of the log."""

    def __init__(self) -> None:
        self.sync_delay = 0.0

    @override
    def sync_data(self, fd: int) -> None:
        if self.sync_delay:
            time.sleep(self.sync_delay)
        super().sync_data(fd)


async def run(workload: str, parameters: dict[str, Any], options: dict[str, Any]) -> None:
    """Run a node of the named workload until it gets SIGTERM, or standard input is closed.

    The workload's `node.serve` is a context manager that starts and stops the node. It yields a function that
    returns the node's status report.
    """
    disk = platform.current().disk = SlowDisk()
    tls = TLS(*options.pop("tls")) if "tls" in options else None
    system = DistributedActorSystem("127.0.0.1", 0, tls=tls, **options)
    loop = asyncio.get_running_loop()
    commands = asyncio.StreamReader()
    pipe, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    loop.add_signal_handler(signal.SIGTERM, pipe.close)
    async with import_module(f"stress.{workload}.node").serve(system, **parameters) as report:
        print(system.listen, flush=True)
        while line := await commands.readline():
            disk.sync_delay = float(line)
            print(json.dumps(report()), flush=True)


@program
def main() -> int:
    """Run the node with the settings from the command line."""
    faulthandler.enable()
    logging.basicConfig(level="INFO", format="%(created).3f %(levelname)s %(message)s")
    asyncio.run(run(*json.loads(sys.argv[1])))
    return 0


if __name__ == "__main__":
    sys.exit(main())
