"""Lets commands that write files clean up when they are terminated."""

import signal
import threading
from collections.abc import Generator
from contextlib import contextmanager

from casty.cli.node.signals import TERMINATION


@contextmanager
def interrupt_on_sigterm() -> Generator[None]:
    """Make SIGTERM raise KeyboardInterrupt inside a `with` block, so that unfinished files are cleaned up.

    Outside the main thread, this does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = {number: signal.signal(number, signal.default_int_handler) for number in TERMINATION}  # noqa: TID251
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)  # noqa: TID251
