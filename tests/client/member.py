"""A cluster member that runs as a subprocess, and the `members` helper that starts several.

python -m tests.client.member NODE_ID SIZE [SEED]
"""

import asyncio
import subprocess
import sys
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from casty import DistributedActorSystem
from tests.client import actors
from tests.support import ROOT


class Member(NamedTuple):
    process: subprocess.Popen[str]
    address: str


@contextmanager
def members(size: int) -> Generator[dict[str, Member]]:
    """Start `size` members as subprocesses, and yield them by node id without waiting for a leader.

    The processes are killed on exit.
    """
    started: dict[str, Member] = {}
    with ExitStack() as stack:
        for name in (f"n{number + 1}" for number in range(size)):
            command = [
                sys.executable,
                "-m",
                __name__,
                name,
                str(size),
                *(each.address for each in started.values()),
            ]
            process = stack.enter_context(
                subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT)
            )
            stack.callback(process.kill)
            assert process.stdout is not None
            started[name] = Member(process, process.stdout.readline().strip())
        yield started


async def main(node_id: str, size: str, *seeds: str) -> None:
    election = 0.1 if size == "1" else 1.0
    system = DistributedActorSystem(
        "127.0.0.1",
        0,
        list(seeds),
        int(size),
        node_id=node_id,
        election_timeout=election,
        heartbeat_interval=election / 10,
        transaction_timeout=10.0,  # the default would follow the short election timeout
        context=[actors.request_id],
    )
    actors.setup(system)
    async with system:
        print(system.listen, flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
