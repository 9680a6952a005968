"""Handles SIGINT during a case: cancels the case, and raises KeyboardInterrupt only after the cleanup.

Python's own handler raises KeyboardInterrupt at any point. While an event loop closes or an object is
deleted, the exception would be lost or leave something open.
"""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class _State:
    """Whether SIGINT has come, and how to cancel the running case."""

    came: bool = False
    end_play: Callable[[], object] | None = None


_state = _State()


def note(*_: object) -> None:
    """The signal handler. After a signal between two cases, the next one does not start."""
    if not _state.came:
        _state.came = True
        if _state.end_play is not None:
            _state.end_play()


def run(play: Coroutine[Any, Any, None]) -> None:
    """Like `asyncio.run`, but SIGINT cancels the coroutine. Raises KeyboardInterrupt after it has ended, also
    if the signal came before the start."""
    if threading.current_thread() is not threading.main_thread():
        asyncio.run(play)  # only the main thread can handle signals
        return
    before = signal.signal(signal.SIGINT, note)
    try:
        asyncio.run(_cancelled_by_note(play))
    except asyncio.CancelledError:
        if not _state.came:
            raise
    finally:
        signal.signal(signal.SIGINT, before)
    if _state.came:
        _state.came = before == note  # a worker stays interrupted
        raise KeyboardInterrupt


async def _cancelled_by_note(play: Coroutine[Any, Any, None]) -> None:
    task, loop = asyncio.current_task(), asyncio.get_running_loop()
    assert task is not None, "run is what awaits this"
    _state.end_play = lambda: loop.call_soon_threadsafe(task.cancel)
    try:
        if _state.came:
            play.close()
        else:
            await play
    finally:
        _state.end_play = None
