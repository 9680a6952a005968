"""Measures how long each thread waits for the store's disk reads, so that time limits can leave that out."""

import threading
import time


class ReadTimer:
    """A context manager that adds up the wall time spent inside it. Other threads may read its properties."""

    def __init__(self) -> None:
        self._finished_seconds = 0.0
        self._began: float | None = None

    def __enter__(self) -> None:
        self._began = time.perf_counter()

    def __exit__(self, *exception: object) -> None:
        seconds = self.seconds
        self._began = None
        self._finished_seconds = seconds

    @property
    def is_reading(self) -> bool:
        return self._began is not None

    @property
    def seconds(self) -> float:
        """The total duration of all reads, including the one in progress."""
        began = self._began
        if began is None:
            return self._finished_seconds
        return self._finished_seconds + time.perf_counter() - began


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.timer = ReadTimer()


_per_thread = _PerThread()


def read_timer() -> ReadTimer:
    """Return the calling thread's timer."""
    return _per_thread.timer
