"""`casty node` with a hanging disk.

The first two arguments are the `Disk` method that hangs, and the number of its calls that succeed first.
"""

import os
import sys
from threading import Event
from typing import Any

from casty.base.disk import Disk
from casty.cli.arguments import parse
from casty.cli.node.run import run_node


def hang(name: str, after: int) -> None:
    """Let the given number of calls succeed, then print HANGS and block forever."""
    call = getattr(Disk, name)
    count = 0

    def hanging_call(self: Disk, *args: Any) -> Any:
        nonlocal count
        count += 1
        if count > after:
            os.write(1, b"HANGS\n")  # With `print`, the node could exit while this thread holds stdout's lock.
            Event().wait()
        return call(self, *args)

    setattr(Disk, name, hanging_call)


if __name__ == "__main__":
    hang(sys.argv[1], int(sys.argv[2]))
    sys.exit(run_node(parse(["node", *sys.argv[3:]])))
