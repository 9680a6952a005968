"""Handle SIGTERM and SIGINT at any point in a node's life (LAUNCH-4).

During startup a signal exits immediately, since there is nothing to clean up. While serving, it starts a
graceful shutdown, after which signals are ignored. The exit status is always 0. To install the handlers as
early as possible, this module and its package import nothing slow, not even typing or contextlib.
"""

import os
import signal
lazy from collections.abc import Callable
lazy from typing import Any

from casty.base.forked_signals import ParentOnlyHandler

TERMINATION = tuple(number for number in signal.Signals if number.name in ("SIGTERM", "SIGBREAK"))
"""The signals that request a graceful shutdown. On Windows, another process can send only Ctrl-Break."""

NUMBERS = (*TERMINATION, signal.SIGINT)


def exit_on_signal() -> None:
    """Make SIGTERM and SIGINT exit the process immediately, except inside a `handled_by` block."""
    for number in NUMBERS:
        signal.signal(number, _Handler(_exit_process))  # noqa: TID251


def handled_by(callback: Callable[[], object]) -> _HandlerScope:
    """Return a context manager that runs a callback on SIGTERM or SIGINT.

    The callback runs in the main thread, and may interrupt it at any instruction.
    """
    return _HandlerScope(callback)


def ignore() -> None:
    """Ignore further signals, so that they cannot change the status of an exiting process."""
    for number in NUMBERS:
        signal.signal(number, signal.SIG_IGN)  # noqa: TID251


class _HandlerScope:
    def __init__(self, callback: Callable[[], object]) -> None:
        self._handler = _Handler(callback)
        self._before: dict[signal.Signals, Any] = {}

    def __enter__(self) -> None:
        self._before = {number: signal.signal(number, self._handler) for number in NUMBERS}  # noqa: TID251

    def __exit__(self, *error: object) -> None:
        for number, former in self._before.items():
            signal.signal(number, signal.SIG_DFL if former is None else former)  # noqa: TID251


class _Handler(ParentOnlyHandler):
    def __init__(self, callback: Callable[[], object]) -> None:
        self._callback = callback

    def __call__(self, number: int, frame: Any) -> None:
        self._callback()


def _exit_process() -> None:
    os._exit(0)  # an exception could be swallowed; nothing needs to be flushed
