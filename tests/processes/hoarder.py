"""`casty node` in a process that exhausts and releases its file descriptors on command.

The input line `hoard` opens every free descriptor, and prints `HOARDED` and their number. The line `let go`
closes them, and prints `LET GO`.
"""

import asyncio
import os
import sys

from casty import DistributedActorSystem
from casty.cli.arguments import parse
from casty.cli.node.run import run_node

_hoard: list[int] = []


async def prepare(system: DistributedActorSystem) -> None:
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), _run_command)


def _run_command() -> None:
    match os.read(sys.stdin.fileno(), 4096):
        case b"hoard\n":
            while True:
                try:
                    _hoard.append(os.open(os.devnull, os.O_RDONLY))
                except OSError:
                    break
            print("HOARDED", len(_hoard), flush=True)
        case _:
            while _hoard:
                os.close(_hoard.pop())
            print("LET GO", flush=True)


if __name__ == "__main__":
    sys.exit(run_node(parse(["node", *sys.argv[1:]]), prepare))
