"""A replaceable interface to the operating system: clocks, threads, sockets, disk and randomness.

Library code reaches it through `current()`. A simulation runs many nodes in one process and gives each its
own `Platform` by setting the context variable `active` before starting the node. The node's tasks,
callbacks and threads inherit that context.
"""

import os
import socket
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from copy import copy
from pathlib import Path
from queue import SimpleQueue
from random import Random, SystemRandom
from threading import Condition, Event, Thread  # noqa: TID251
from typing import Protocol, cast

from casty.base import native
from casty.base.arguments import shown_value
from casty.base.disk import Disk, Sizes
from casty.base.memory import memory_bytes
from casty.errors import ActorFailedError


class FailureObserver(Protocol):
    """Lets a test see the failures that no caller receives.

    When a replicated actor raises an exception, only a summary ("type: text") is stored or sent, and the
    leader cannot tell whether a client is waiting for the result. The exception is therefore reported to
    `transaction_raised`, and any resulting dead letter is reported separately to `message_failed`.
    """

    def actor_failed(self, address: str, error: BaseException) -> None:
        """Called when a non-replicated actor raises an exception and no caller is waiting for a reply."""

    def ask_failed(self, error: ActorFailedError) -> None:
        """Called on a non-replicated actor's node when the actor fails while handling an `ask`.

        `error` is what the asker will get. Its cause, the actor's own exception, does not cross the network.
        """

    def transaction_raised(self, address: str, summary: str, error: BaseException) -> None:
        """Called when a replicated actor raises an exception, which a caller may still receive."""

    def message_failed(self, address: str, summary: str) -> None:
        """Called when a replicated actor's message or job fails and becomes a dead letter."""


class Platform:
    """The real operating system."""

    disk: Disk | None = None
    """Replacement file system, or None for the real one."""
    open_bucket: Callable[[str], object] | None = None
    """Returns the replacement `casty.archive.bucket.Bucket` for an archive's URL. None uses the real one."""
    segment_sizes: Sizes | None = None
    """Log segment sizes, or None for the defaults."""
    has_watchdog = True
    """Whether a watchdog thread detects code that blocks the event loop."""
    has_signals = True
    """Whether `serve` may install a signal handler."""
    failure_observer: FailureObserver | None = None
    """Receives background actor failures. Set only by `casty.testing`."""
    random: Random = SystemRandom()
    """Randomness for unique ids and other choices that must not depend on `seed`."""
    seed: int | None = None
    """Seed that makes election timeouts and retry delays reproducible (spec LAUNCH-1)."""
    application_hash: int | None = None
    """The hash of the code that this process runs, or None until a node has needed it."""

    def time(self) -> float:
        """Return the Unix time in seconds. It can jump, so do not use it to measure intervals."""
        return time.time()

    def uptime(self) -> float:
        """Return the seconds on a monotonic clock that keeps running while the machine is suspended."""
        return native.uptime()

    def pid(self) -> int:
        return os.getpid()

    def memory(self) -> int:
        """Return this process's memory limit in bytes."""
        return memory_bytes()

    def thread(self, run: Callable[[], object], name: str) -> Thread:
        """Create, but do not start, a daemon thread that inherits the caller's context variables."""
        return Thread(target=copy_context().run, args=(run,), name=name, daemon=True)

    def queue[T](self) -> SimpleQueue[T]:
        return SimpleQueue()

    def event(self) -> Event:
        return Event()

    def condition(self) -> Condition:
        return Condition()

    def socket(self, family: int) -> socket.socket:
        """Create a TCP socket.

        The explicit protocol number matters: without it, asyncio leaves Nagle's algorithm enabled on
        accepted connections, which delays each response until the previous one is acknowledged (spec
        PEER-10).
        """
        return socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)


active: ContextVar[Platform] = ContextVar("casty_platform", default=Platform())  # noqa: B039 - has no state


def current() -> Platform:
    """Return the platform, real or simulated, of the current context."""
    return active.get()


@contextmanager
def seeded(seed: int | None) -> Generator[None]:
    """Use `seed` as the random seed of all nodes created inside this block."""
    platform = copy(current())
    platform.seed = seed
    token = active.set(platform)
    try:
        yield
    finally:
        active.reset(token)


def absolute(path: str | os.PathLike[str], what: str = "") -> Path:
    """Expand `~` in a path and make it absolute, so that it survives a change of working directory.

    Raises TypeError or ValueError for an invalid path. `what` names the argument in the error message.
    """
    label = f"{what} " if what else ""
    try:
        text = cast("str | bytes", os.fspath(path))  # untyped callers may pass either
    except TypeError:
        msg = f"{label}must be a path, not {shown_value(path)}"
        raise TypeError(msg) from None
    if isinstance(text, bytes):
        msg = f"{label}must be a str or Path, not {path!r}"
        raise TypeError(msg)
    if not text or "\0" in text:
        msg = f"{label}must be a path, not {text!r}"
        raise ValueError(msg)
    expanded = os.path.expanduser(text)
    if expanded.startswith("~"):
        msg = (
            f"{label}must be a path, not {text!r}: there is no such home directory; for a file with "
            f"that name, write {'./' + text!r}"
        )
        raise ValueError(msg)
    try:
        return Path(expanded).absolute()
    except FileNotFoundError:
        msg = f"{label}must be absolute, not {text!r}: the working directory no longer exists"
        raise ValueError(msg) from None
