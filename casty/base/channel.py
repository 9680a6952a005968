"""A queue that hands items from any thread to one consumer thread."""

from __future__ import annotations

from collections import deque
from queue import Empty
from threading import Lock


class Channel[T]:
    """An unbounded FIFO queue with a single consumer.

    `queue.Queue` would add a tenth to the CPU time of a log write. `queue.SimpleQueue` is quick, but in Python
    3.12 its `get` ignores a timeout that passes while a signal handler is running.
    """

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._wakeup = Lock()
        """Unlocked by `put`, and locked again by the consumer as it wakes up."""

    def __bool__(self) -> bool:
        return bool(self._items)

    def put(self, item: T) -> None:
        self._items.append(item)
        try:
            self._wakeup.release()
        except RuntimeError:  # the consumer has not used the previous wakeup yet
            pass

    def get(self, timeout: float | None = None) -> T:
        """Remove and return the oldest item. Raise `queue.Empty` if none arrives within `timeout` seconds."""
        while not self._items:
            if not self._wakeup.acquire(timeout=-1 if timeout is None else timeout):
                raise Empty
        return self._items.popleft()
