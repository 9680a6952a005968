"""Handles SIGTERM and SIGINT of a node's process, at any moment and any number of times (LAUNCH-4).

While the node starts, a signal ends the process at once, because nothing needs an orderly end yet. While it
serves, a signal starts the shutdown. After the shutdown, signals are ignored. The exit status is 0 in all
cases. Only a signal before the first instruction of the program cannot be handled. To be early, this module and
the package import nothing slow, not even typing or contextlib.
"""

from __future__ import annotations

import os
import signal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

NUMBERS = (signal.SIGTERM, signal.SIGINT)


def end_at_once() -> None:
    """From now on a signal ends the process, except in a `heard` block."""
    for number in NUMBERS:
        signal.signal(number, _end)


def heard(tell: Callable[[], object]) -> _Heard:
    """Calls `tell` in the main thread at each signal in this block. That may be at any instruction."""
    return _Heard(tell)


def ignore() -> None:
    """From now on signals are ignored: the process is ending with the status that it has."""
    for number in NUMBERS:
        signal.signal(number, signal.SIG_IGN)


class _Heard:
    def __init__(self, tell: Callable[[], object]) -> None:
        self._handler = _Handler(tell)
        self._before: dict[signal.Signals, Any] = {}

    def __enter__(self) -> None:
        self._before = {number: signal.signal(number, self._handler) for number in NUMBERS}

    def __exit__(self, *error: object) -> None:
        for number, former in self._before.items():
            signal.signal(number, signal.SIG_DFL if former is None else former)


class _Handler:
    def __init__(self, tell: Callable[[], object]) -> None:
        self._tell = tell

    def __call__(self, number: int, frame: Any) -> None:
        self._tell()


def _end(number: int, frame: Any) -> None:
    os._exit(0)  # an exception could be swallowed; nothing needs to be flushed


def _hear_as_others() -> None:
    """Restores the default handlers in a forked child, which is not a node."""
    for number in NUMBERS:
        handler = signal.getsignal(number)
        if handler is _end or isinstance(handler, _Handler):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)


os.register_at_fork(after_in_child=_hear_as_others)
