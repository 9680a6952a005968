"""Reads a pipe whose writer may be capturing live traffic, as in `tcpdump -w - | wire-dump -`.

Several stages of decoding hold a frame back until more input arrives: to fill a gap, to confirm a frame
boundary, or to learn a node id. On a quiet connection that input may never come, so a `Tick` travels through
the stages with the packets, and tells them that time has passed.

Only time spent waiting for an empty pipe counts. A slow reader of our output, such as a pager, therefore cannot
make a stage give up on data that is already in the pipe.
"""

import io
import os
import signal
import stat
import threading
from collections.abc import Callable
from time import monotonic
from typing import Final

from conformance.console import wait_readable

TICK_SECONDS: Final = 0.1


class Tick:
    """A notice to the decoder that another `TICK_SECONDS` have been spent waiting for input from a pipe.

    It lets the decoder release frames that it holds back for data that may never come.
    """


def is_pipe(file: object) -> bool:
    """Return whether `file` is a pipe or socket that `Pipe` can wait for."""
    if not isinstance(file, io.FileIO):
        return False
    mode = os.fstat(file.fileno()).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


class Pipe:
    """A pipe that can be read with a timeout, and that Ctrl-C ends as if the writer had closed it.

    A `KeyboardInterrupt` would discard the frames that the decoder still holds back, so the pipe handles SIGINT
    until it is closed. A second Ctrl-C raises `KeyboardInterrupt` as usual.
    """

    def __init__(self, file: io.FileIO) -> None:
        self._file = file
        self._seconds_to_tick = TICK_SECONDS
        self._has_ended = False
        self.is_interrupted = False
        """Whether the user has pressed Ctrl-C."""
        self.on_tick: Callable[[], None] = lambda: None
        """A function to call at each tick, for output that is held back after the last stage of decoding."""
        self._handles_sigint = (
            threading.current_thread() is threading.main_thread()
            and signal.getsignal(signal.SIGINT) is signal.default_int_handler
        )
        if self._handles_sigint:
            signal.signal(signal.SIGINT, self._on_sigint)

    def wait(self) -> bool:
        """Return True as soon as `read` would not block, or False when it is time for a `Tick`.

        A tick is due after each `TICK_SECONDS` of waiting, added up across calls.
        """
        if self.is_interrupted:
            return True
        started = monotonic()
        if self._is_readable(timeout=max(0.0, self._seconds_to_tick)):
            # Waits add up, so that a busy connection does not suppress the ticks that a quiet one needs.
            self._seconds_to_tick -= monotonic() - started
            return True
        self._seconds_to_tick = TICK_SECONDS
        self.on_tick()
        return False

    def read(self, size: int, /) -> bytes:
        """Wait for data, and return up to `size` bytes. Return no bytes at the end of the input."""
        while not self.wait():
            pass
        if self.is_interrupted:
            # Take what is in the pipe only once, because the writer may keep running.
            if self._has_ended or not self._is_readable(timeout=0.0):
                return b""
            self._has_ended = True
        return self._file.read(size)

    def close(self) -> None:
        self._restore_sigint()
        self._file.close()

    def _is_readable(self, *, timeout: float) -> bool:
        return wait_readable(self._file.fileno(), timeout=timeout)

    def _on_sigint(self, *_: object) -> None:
        self.is_interrupted = True
        self._restore_sigint()

    def _restore_sigint(self) -> None:
        if self._handles_sigint:
            self._handles_sigint = False
            signal.signal(signal.SIGINT, signal.default_int_handler)
