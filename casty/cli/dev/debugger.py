"""Adapts pdb and signal handling for `casty dev --nodes 1`, where a debugger may pause the event loop."""

import _thread
import asyncio
import os
import pdb
import signal
import sys
import time
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn

from casty.cli.node.process import SIGNAL_GRACE_SECONDS
from casty.cluster.loop_watchdog import end_process, report_exit_as_text

_PROMPT_CODE = pdb.Pdb.interaction.__code__


def exit_now(status: int) -> NoReturn:
    """Exit without a graceful shutdown.

    Committed data is already on disk. The supervisors stop the `--run` commands, and the temporary directory
    is removed after them.
    """
    try:
        sys.stdout.flush()
    finally:
        os._exit(status)


def adapt_pdb(quit_status: int) -> None:
    """Make quitting pdb exit the process with `quit_status`, and keep pdb from taking over Ctrl-C."""

    class Debugger(pdb.Pdb):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            # Otherwise Ctrl-C after `continue` would open a prompt somewhere inside the event loop.
            self.nosigint = True

        def do_quit(self, arg: str) -> bool | None:
            """Exit casty dev. The transaction in progress is discarded."""
            # pdb would raise BdbQuit, which the node would treat as a bug in the actor and retry.
            exit_now(quit_status)

        do_q = do_exit = do_EOF = do_quit  # noqa: N815 (pdb chooses the name)

    # Replacing the class also covers `pdb.set_trace()`, and leaves `sys.breakpointhook` to IDEs.
    setattr(pdb, "Pdb", Debugger)  # noqa: B010 (type checkers forbid assigning to a class)


def add_signal_handler(number: signal.Signals, callback: Callable[[], None], status: int) -> None:
    """Like `loop.add_signal_handler`, but exits with `status` if the event loop cannot run the callback."""
    loop = asyncio.get_running_loop()

    def handle(_number: int, frame: FrameType | None) -> None:
        if any(each.f_code is _PROMPT_CODE for each, _ in traceback.walk_stack(frame)):
            if number == signal.SIGINT:
                raise KeyboardInterrupt  # pdb discards the line and prompts again
            exit_now(status)
        if loop.is_closed():
            return
        delivered = asyncio.Event()
        loop.call_soon_threadsafe(delivered.set)
        loop.call_soon_threadsafe(callback)
        # `threading` takes locks that the interrupted code may hold.
        _thread.start_new_thread(exit_unless, (delivered,))  # noqa: TID251

    def exit_unless(delivered: asyncio.Event) -> None:
        time.sleep(SIGNAL_GRACE_SECONDS)
        if not delivered.is_set():
            reason = f"the event loop is still blocked {SIGNAL_GRACE_SECONDS:g} s after {number.name}"
            end_process(reason, status, report_exit_as_text)

    signal.signal(number, handle)  # noqa: TID251
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=lambda: signal.signal(number, signal.SIG_DFL))  # noqa: TID251
