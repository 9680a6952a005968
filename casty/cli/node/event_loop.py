"""Select the event loop for `casty node`: uvloop if installed, otherwise asyncio's.

This applies only to the command line. An embedded system runs on its host program's loop.
"""

import asyncio
import signal
import sys
from collections.abc import Callable, Coroutine
from contextlib import closing
from importlib import import_module
from typing import Final

from casty.base.logs import logger_of

logger = logger_of(__name__)

CHOICES: Final = ("auto", "uvloop", "asyncio")
CANCEL_SECONDS: Final = 3.0


def checked_choice(choice: str) -> str:
    """Validate an `--event-loop` value. Raises ValueError if it is unknown or not installed."""
    if choice not in CHOICES:
        msg = f"the event loop must be one of {', '.join(CHOICES)}, not {choice[:80]!r}"
        raise ValueError(msg)
    if choice == "uvloop" and _uvloop() is None:
        msg = "uvloop is not installed: pip install uvloop"
        raise ValueError(msg)
    return choice


def run(main: Coroutine[object, object, None], choice: str) -> None:
    """Run `main` on the chosen event loop. Unlike `asyncio.run`, abandon tasks that ignore cancellation."""
    new_loop = asyncio.new_event_loop
    if choice != "asyncio":
        new_loop = _uvloop() or new_loop
    loop = new_loop()
    asyncio.set_event_loop(loop)
    with closing(loop):
        try:
            loop.run_until_complete(main)
        finally:
            loop.run_until_complete(_cancel_other_tasks())


async def _cancel_other_tasks() -> None:
    loop = asyncio.get_running_loop()
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    if tasks:
        _, pending = await asyncio.wait(tasks, timeout=CANCEL_SECONDS)
        if pending:
            logger.warning("exiting without waiting for tasks that ignored cancellation: %s", pending)
    await loop.shutdown_asyncgens()
    await loop.shutdown_default_executor()


def add_signal_handler(number: signal.Signals, callback: Callable[[], object]) -> None:
    """Call `callback` on the running loop after each signal. The loop's own method fails on Windows."""
    loop = asyncio.get_running_loop()

    def handle(*_: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(callback)

    if sys.platform == "win32":
        signal.signal(number, handle)  # noqa: TID251
    else:
        loop.add_signal_handler(number, callback)


def name_of(loop: asyncio.AbstractEventLoop) -> str:
    """Return the name of the loop's implementation, "uvloop" or "asyncio"."""
    return type(loop).__module__.partition(".")[0]


def _uvloop() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's loop factory, or None if uvloop is not installed."""
    try:
        make: Callable[[], asyncio.AbstractEventLoop] = import_module("uvloop").new_event_loop
    except ImportError:
        return None
    return make
