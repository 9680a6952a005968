"""Hides lists of bytes from Python's cyclic garbage collector.

A full collection visits every item of every list, while the event loop stands still. With millions of stored
keys, that takes longer than an election timeout. Bytes cannot be part of a cycle, so reference counting alone
frees such lists.
"""

import sys
from collections.abc import Callable
from typing import Final


def _keep_tracking(items: list[bytes]) -> None:
    """Leave a list to the collector, which only costs time."""


def _find_untrack() -> Callable[[list[bytes]], None]:
    """Return CPython's `PyObject_GC_UnTrack`, or a function that does nothing if that is unavailable."""
    if sys.implementation.name != "cpython":
        return _keep_tracking
    try:
        import ctypes  # noqa: PLC0415, TID251

        # A private prototype, because setting `argtypes` on the shared function would affect the application.
        prototype = ctypes.PYFUNCTYPE(None, ctypes.py_object)
        return prototype(("PyObject_GC_UnTrack", ctypes.pythonapi))
    except ImportError, AttributeError, OSError:  # built without ctypes, or linked without the symbol
        return _keep_tracking


untrack: Final = _find_untrack()
"""`untrack(items)` makes the garbage collector skip a list, which must never contain anything but bytes."""
