"""Runs `casty` in this process, while the nodes that it talks to are other processes."""

import asyncio
import errno
import io
import os
import sys
from contextlib import redirect_stderr, redirect_stdout
from typing import NamedTuple

from casty.cli.main import main

PAUSE_SECONDS = 0.1
"""The delay between status polls, each of which costs the nodes a noticeable amount of time."""

NOT_FOUND = "" if sys.platform == "win32" else os.strerror(errno.ENOENT)
"""The start of the system's message for a missing file. On Windows it depends on the user's language."""


class CommandResult(NamedTuple):
    """The exit status and output of a command."""

    status: int
    out: str
    err: str


async def casty(*arguments: str) -> CommandResult:
    """Run a `casty` command and capture its output. It runs in a thread because it has its own event loop."""
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        status = await asyncio.to_thread(_main, arguments)
    return CommandResult(status, out.getvalue(), err.getvalue())


async def casty_until(status: int, *arguments: str) -> CommandResult:
    """Run a `casty` command repeatedly until it exits with `status`."""
    while (done := await casty(*arguments)).status != status:
        await asyncio.sleep(PAUSE_SECONDS)
    return done


def _main(arguments: tuple[str, ...]) -> int:
    try:
        return main(arguments)
    except SystemExit as end:  # argparse exits on usage errors and on --help.
        return int(end.code or 0)
