"""The event loop of `casty node`: uvloop's if it is installed, else asyncio's own.

Only the program chooses. A system in another program runs on the loop of that program.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from importlib import import_module
from typing import Final

CHOICES: Final = ("auto", "uvloop", "asyncio")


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
    """Like `asyncio.run`, on the chosen event loop."""
    with asyncio.Runner(loop_factory=_uvloop() if choice != "asyncio" else None) as runner:
        runner.run(main)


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
