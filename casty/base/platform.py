"""The services of the operating system that a node uses: threads, sockets, the disk, random numbers, paths.

Code gets them from `current()`. A simulation runs many nodes in one process and gives each its own `Platform`:
it sets `active` in the context in which it starts the node. Tasks, callbacks and threads started there inherit
it.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from copy import copy
from pathlib import Path
from queue import SimpleQueue
from random import Random, SystemRandom
from threading import Condition, Event, Thread
from typing import Protocol, cast

from casty.base.arguments import shown_value
from casty.base.disk import Disk, Sizes
from casty.base.memory import memory_bytes

_UPTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""On Linux, CLOCK_MONOTONIC stands still while the computer is suspended. On macOS it does not."""

CHECKS = "casty_checks"
"""The option `-X` of Python that sets `Platform.checks_states`."""


class FailureObserver(Protocol):
    """Lets a test see the failures that no caller receives.

    Only the `summary` of a replicated actor's error ("type: text") is stored or sent, and the leader cannot
    tell whether a client waits for it. So the exception and its outcome are reported separately.
    """

    def actor_failed(self, address: str, error: BaseException) -> None:
        """An ordinary actor raised while no caller was waiting for its reply."""

    def transaction_raised(self, address: str, summary: str, error: BaseException) -> None:
        """A replicated actor raised. A caller may still receive the error."""

    def message_failed(self, address: str, summary: str) -> None:
        """A replicated actor's message or job failed and became a dead letter."""


class Platform:
    """The real operating system."""

    disk: Disk | None = None
    """None: the real file system."""
    segment_sizes: Sizes | None = None
    """None: the defaults of `casty.storage`."""
    has_watchdog = True
    """Whether a thread looks for code that blocks the event loop."""
    checks_states = CHECKS in sys._xoptions  # pyright: ignore[reportPrivateUsage] (it is documented)
    """Whether each message of a replicated actor pays for a search for shared objects (ACTOR-95)."""
    failure_observer: FailureObserver | None = None
    """Set only by `casty.testing`."""
    random: Random = SystemRandom()
    """For ids, which must be unique, and for random choices that no seed may repeat."""
    seed: int | None = None
    """Makes election timeouts and pauses between attempts repeatable (spec LAUNCH-1)."""

    def time(self) -> float:
        """Seconds since 1970. Only for values that people or applications see: it may jump."""
        return time.time()

    def uptime(self) -> float:
        """Seconds on a clock that never jumps, and that also counts while the computer is suspended."""
        return time.clock_gettime(_UPTIME)

    def pid(self) -> int:
        """The id of this process."""
        return os.getpid()

    def memory(self) -> int:
        """The bytes of memory that this process may take."""
        return memory_bytes()

    def thread(self, run: Callable[[], object], name: str) -> Thread:
        """A daemon thread that has not been started. It has the caller's context variables."""
        return Thread(target=copy_context().run, args=(run,), name=name, daemon=True)

    def queue[T](self) -> SimpleQueue[T]:
        return SimpleQueue()

    def event(self) -> Event:
        return Event()

    def condition(self) -> Condition:
        return Condition()

    def socket(self, family: int) -> socket.socket:
        """A new socket for TCP.

        The protocol number is needed: without it, asyncio does not switch off Nagle's algorithm on accepted
        connections, and an answer waits until the one before it is acknowledged (spec PEER-10).
        """
        return socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)


active: ContextVar[Platform] = ContextVar("casty_platform", default=Platform())  # noqa: B039 - has no state


def current() -> Platform:
    """The platform that the caller runs on."""
    return active.get()


@contextmanager
def seeded(seed: int | None) -> Generator[None]:
    """The nodes that are made in this block have this seed."""
    platform = copy(current())
    platform.seed = seed
    token = active.set(platform)
    try:
        yield
    finally:
        active.reset(token)


def absolute(path: str | os.PathLike[str], what: str = "") -> Path:
    """The absolute path. It stays valid when the working directory changes. `~` means a home directory.

    Raises TypeError for a value that is no path and ValueError for an impossible one; the text begins with
    `what`.
    """
    label = f"{what} " if what else ""
    try:
        text = cast("str | bytes", os.fspath(path))  # untyped callers may pass either
    except TypeError:
        msg = f"{label}must be a path, not {shown_value(path)}"
        raise TypeError(msg) from None
    if isinstance(text, bytes):
        msg = f"{label}must be a path in str, not {path!r}"
        raise TypeError(msg)
    if not text or "\0" in text:
        msg = f"{label}must be a path, not {text!r}"
        raise ValueError(msg)
    expanded = os.path.expanduser(text)
    if expanded.startswith("~"):
        msg = f"{label}must be a path, not {text!r}: there is no such home directory; {'./' + text!r} is a file"
        raise ValueError(msg)
    try:
        return Path(expanded).absolute()
    except FileNotFoundError:
        msg = f"{label}must be absolute, not {text!r}: the working directory no longer exists"
        raise ValueError(msg) from None
