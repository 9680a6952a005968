"""`FailureLog` keeps a node's most recent failures in memory, for the dashboard (spec MONITOR-2).

Keys, error messages and tracebacks are application data, so nothing is recorded unless the dashboard may
show such data.
"""

import traceback
from collections.abc import Hashable
from types import TracebackType
from typing import Final, Literal, NamedTuple

from casty.base import platform
from casty.base.exceptions import for_user_log, message_of
from casty.base.text import text_of, truncate_utf8

FAILURES_MAX: Final = 50
TOTAL_BYTES_MAX: Final = 256 << 10
"""The oldest failures are discarded once the log exceeds either limit."""

ACTOR_BYTES_MAX: Final = 300
MESSAGE_BYTES_MAX: Final = 100
ERROR_BYTES_MAX: Final = 300
TRACEBACK_BYTES_MAX: Final = 16 << 10
"""With these limits, a list of all failures, or one failure with its traceback, fits in the smallest frame."""

FRAMES_MAX: Final = 30
"""A traceback shows only this many of its innermost frames."""

CACHED_TRACEBACKS_MAX: Final = 8
CACHED_CHAIN_MAX: Final = 5
"""The traceback of a longer chain of exceptions is not cached."""

type Source = Literal["actor", "replicated", "job"]
"""What failed: an ordinary or distributed actor, a replicated actor, or an attempt of a job."""


class Failure(NamedTuple):
    """An entry in a node's list of recent actor and job failures. Identical failures share one entry."""

    id: str
    time: float
    """The Unix time of the latest occurrence."""
    occurrences: int
    source: Source
    actor: str
    """The address of the actor that failed, or that enqueued the job."""
    message: str
    """The class name of the message or job, or the name of a hook. Empty if it is unknown."""
    error: str
    """The error as "Type: message"."""
    traceback: str
    """Empty if Casty itself failed the message, for example because of the time limit."""

    @property
    def size(self) -> int:
        return sum(len(text.encode()) for text in (self.actor, self.message, self.error, self.traceback))


class FailureLog:
    """A bounded list of recent failures. Identical failures share one entry, so retries evict nothing."""

    def __init__(self) -> None:
        self.is_enabled = False
        self._failures: dict[tuple[str, ...], Failure] = {}
        """Oldest first, keyed by the fields that identical failures have in common."""
        self._bytes = 0
        self._tracebacks: dict[Hashable, str] = {}
        """Formatted tracebacks by fingerprint, least recently used first."""

    def traceback_of(self, error: BaseException) -> str:
        """Return the formatted traceback of `error`, reusing the text of a recent identical exception.

        Formatting can take milliseconds, for example to suggest a name for a NameError. A bug that fails every
        message would otherwise block the event loop for long enough to cause an election.
        """
        fingerprint = _fingerprint(error)
        if fingerprint is None:
            return format_traceback(error)
        text = self._tracebacks.pop(fingerprint, None) or format_traceback(error)
        self._tracebacks[fingerprint] = text
        if len(self._tracebacks) > CACHED_TRACEBACKS_MAX:
            del self._tracebacks[next(iter(self._tracebacks))]
        return text

    def record_exception(self, source: Source, actor: str, message: str, error: BaseException) -> None:
        """Record an exception from the application's code, if the log is enabled."""
        if self.is_enabled:
            text = message_of(error)
            summary = f"{type(error).__name__}: {text}" if text else type(error).__name__
            self.record(source, actor, message, summary, self.traceback_of(error))

    def record(self, source: Source, actor: str, message: str, error: str, trace: str) -> None:
        """Record that `actor` failed to handle `message`, if the log is enabled. See `Failure` for the fields.

        Long texts are truncated. A repeat of an earlier failure only updates that entry's count and time.
        """
        if not self.is_enabled:
            return
        texts = (
            truncate_utf8(actor, ACTOR_BYTES_MAX),
            truncate_utf8(message, MESSAGE_BYTES_MAX),
            truncate_utf8(error, ERROR_BYTES_MAX),
            truncate_utf8(trace, TRACEBACK_BYTES_MAX),
        )
        key = (source, *texts)
        now = platform.current().time()
        earlier = self._failures.pop(key, None)
        if earlier is None:
            # A random id keeps a link from leading to another failure after a restart.
            failure = Failure(platform.current().random.randbytes(8).hex(), now, 1, source, *texts)
            self._bytes += failure.size
        else:
            failure = earlier._replace(time=now, occurrences=earlier.occurrences + 1)
        self._failures[key] = failure
        while len(self._failures) > FAILURES_MAX or self._bytes > TOTAL_BYTES_MAX:
            self._bytes -= self._failures.pop(next(iter(self._failures))).size

    def select(self, failure_id: str | None) -> list[Failure]:
        """Return a list with only the failure `failure_id`, or an empty list if there is no such failure.

        If `failure_id` is None, return all failures, newest first and without their tracebacks.
        """
        if failure_id is None:
            return [failure._replace(traceback="") for failure in reversed(self._failures.values())]
        return [failure for failure in self._failures.values() if failure.id == failure_id]

    def clear(self) -> None:
        self._failures.clear()
        self._tracebacks.clear()
        self._bytes = 0


def format_traceback(error: BaseException) -> str:
    """Format an exception's traceback from the application's first frame, in at most `TRACEBACK_BYTES_MAX`."""
    exc_info = for_user_log(error)
    assert exc_info is not None, "there is an exception"
    parts = traceback.format_exception(*exc_info, limit=-FRAMES_MAX)
    # A huge error message must not displace the frames.
    data = "".join(truncate_utf8(part, TRACEBACK_BYTES_MAX // 4) for part in parts).encode()
    if len(data) <= TRACEBACK_BYTES_MAX:
        return data.decode()
    # Keep the end, because a chain of exceptions ends with the one that the actor raised.
    return "…" + data[len("…".encode()) - TRACEBACK_BYTES_MAX :].decode(errors="ignore")


def _fingerprint(error: BaseException) -> Hashable | None:
    """Return a cache key that is equal for exceptions whose tracebacks print alike, or None if unsure."""
    chain: list[Hashable] = []
    link: BaseException | None = error
    while link is not None:
        # The traceback of a group, of a syntax error or of an error with notes shows more than its message.
        if issubclass(type(link), BaseExceptionGroup | SyntaxError) or "__notes__" in vars(link):
            return None
        if len(chain) == CACHED_CHAIN_MAX:
            return None
        kind = type(link)
        text = text_of(link)[:TRACEBACK_BYTES_MAX]
        has_cause = link.__cause__ is not None
        chain.append((kind.__module__, kind.__qualname__, text, has_cause, _positions(link.__traceback__)))
        link = link.__cause__ if has_cause or link.__suppress_context__ else link.__context__
    return tuple(chain)


def _positions(trace: TracebackType | None) -> Hashable:
    """Return the position in the source code of each frame of a traceback."""
    positions: list[tuple[str, int, int]] = []
    while trace is not None:
        code = trace.tb_frame.f_code
        positions.append((code.co_filename, code.co_firstlineno, trace.tb_lasti))
        trace = trace.tb_next
    return tuple(positions)
