"""The event loop of `casty node`: uvloop's if it is installed, else asyncio's own.

Only the program chooses. A system in another program runs on the loop of that program.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing
from importlib import import_module
from typing import Final

from casty.base.logs import logger_of

logger = logger_of(__name__)

CHOICES: Final = ("auto", "uvloop", "asyncio")
CANCEL_SECONDS: Final = 3.0


def checked_choice(choice: str) -> str:
    """Returns the choice. Raises ValueError if it is unknown, and for uvloop if that is not installed."""
    if choice not in CHOICES:
        msg = f"an event loop is one of {', '.join(CHOICES)}, not {choice[:80]!r}"
        raise ValueError(msg)
    if choice == "uvloop" and _uvloop() is None:
        msg = "uvloop is not installed: pip install uvloop"
        raise ValueError(msg)
    return choice


def run(main: Coroutine[object, object, None], choice: str) -> None:
    """Like `asyncio.run`, on the chosen event loop. But a task that ignores its cancellation is left behind."""
    loop = ((_uvloop() if choice != "asyncio" else None) or asyncio.new_event_loop)()
    asyncio.set_event_loop(loop)
    with closing(loop):
        try:
            loop.run_until_complete(main)
        finally:
            loop.run_until_complete(_end_other_tasks())


async def _end_other_tasks() -> None:
    loop = asyncio.get_running_loop()
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    if tasks and (left := (await asyncio.wait(tasks, timeout=CANCEL_SECONDS))[1]):
        logger.warning("the process ends, although these tasks have ignored their cancellation: %s", left)
    await loop.shutdown_asyncgens()
    await loop.shutdown_default_executor()


def name_of(loop: asyncio.AbstractEventLoop) -> str:
    """`uvloop` or `asyncio`, for the log."""
    return type(loop).__module__.partition(".")[0]


def _uvloop() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """The function that makes a loop of uvloop; None if it is not installed."""
    try:
        make: Callable[[], asyncio.AbstractEventLoop] = import_module("uvloop").new_event_loop
    except ImportError:
        return None
    return make
