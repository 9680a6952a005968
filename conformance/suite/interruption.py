"""Handles SIGINT during a case by cancelling the case, and raising KeyboardInterrupt after its cleanup.

Python's default handler raises KeyboardInterrupt at an arbitrary point. If that happens while an event loop
closes or an object is finalized, the exception is lost or a resource stays open.
"""

import asyncio
import signal
import threading
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class _State:
    """Whether this process has received SIGINT, and the function that cancels the running case."""

    was_interrupted: bool = False
    cancel_case: Callable[[], object] | None = None


_state = _State()


def on_sigint(*_: object) -> None:
    """Handle SIGINT by cancelling the running case. If none is running, the next case will not start."""
    if not _state.was_interrupted:
        _state.was_interrupted = True
        if _state.cancel_case is not None:
            _state.cancel_case()


def run(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine like `asyncio.run`, but cancel it on SIGINT.

    Raises:
        KeyboardInterrupt: SIGINT arrived before or during the call. The coroutine has finished its cleanup.
    """
    if threading.current_thread() is not threading.main_thread():
        asyncio.run(coroutine)  # only the main thread can handle signals
        return
    before = signal.signal(signal.SIGINT, on_sigint)
    try:
        asyncio.run(_run_cancellable(coroutine))
    except asyncio.CancelledError:
        if not _state.was_interrupted:
            raise
    finally:
        signal.signal(signal.SIGINT, before)
    if _state.was_interrupted:
        _state.was_interrupted = before == on_sigint  # a worker stays interrupted
        raise KeyboardInterrupt


async def _run_cancellable(coroutine: Coroutine[Any, Any, None]) -> None:
    task = asyncio.current_task()
    loop = asyncio.get_running_loop()
    assert task is not None, "run is what awaits this"
    _state.cancel_case = lambda: loop.call_soon_threadsafe(task.cancel)
    try:
        if _state.was_interrupted:
            coroutine.close()
        else:
            await coroutine
    finally:
        _state.cancel_case = None
