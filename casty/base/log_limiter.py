"""The rate-limiting policy that keeps repeated messages from flooding the log. Pure.

A condition is logged when it first appears, and then every few minutes for as long as it persists.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

REPEAT_SECONDS = 300.0
"""Minimum number of seconds before the same message is logged again."""

KEYS_MAX = 1024
"""Maximum number of keys tracked at once, since a hostile peer could generate any number of them."""

type Key = tuple[object, ...]


@dataclass(slots=True)
class _LastMessage:
    """The last message logged for a key, with counts of emitted (`lines`) and suppressed (`more`) repeats."""

    state: str
    at: float
    lines: int = 1
    more: int = 0


class LogLimiter:
    """Decides which of a node's log messages to emit and which to suppress as repeats."""

    def __init__(self, node: Callable[[], str | None] | None = None) -> None:
        self.node = node
        """Returns the id of the node that owns this limiter."""
        self._last: OrderedDict[Key, _LastMessage] = OrderedDict()
        self._overflow = _LastMessage("", float("-inf"))

    def allow(self, key: Key, state: str, now: float, *, burst: int = 1) -> str | None:
        """Return a suffix for the log message, possibly empty, or None to suppress the message.

        A message is allowed when the `state` of its key changes, or after REPEAT_SECONDS. In between, only
        the first `burst` messages are allowed.
        """
        last = self._last.get(key)
        if last is None or last.state != state:
            return self._allow_new(key, state, now)
        seconds = now - last.at
        if seconds < REPEAT_SECONDS:
            if last.lines < burst:
                last.lines += 1
                return ""
            last.more += 1
            return None
        more = last.more
        self._last[key] = _LastMessage(state, now)
        self._last.move_to_end(key)
        if more:
            return f" (and {more} more times in the last {seconds / 60:.0f} min)"
        return ""

    def reset(self, *beginning: object) -> None:
        """Forget all keys with the given prefix, so that their next message is logged."""
        for key in [key for key in self._last if key[: len(beginning)] == beginning]:
            del self._last[key]

    def _allow_new(self, key: Key, state: str, now: float) -> str | None:
        if key not in self._last and len(self._last) >= KEYS_MAX:
            replaced = self._eviction_candidate(key, now)
            if replaced is None:
                return self._suppress_overflow(now)
            del self._last[replaced]
        self._last[key] = _LastMessage(state, now)
        self._last.move_to_end(key)
        return ""

    def _eviction_candidate(self, key: Key, now: float) -> Key | None:
        """Choose a key to evict: an expired key, or else the oldest key in the largest category.

        This keeps a flood in one category from silencing the others.
        """
        oldest = next(iter(self._last))
        if now - self._last[oldest].at >= REPEAT_SECONDS:
            return oldest
        kinds = Counter(each[:1] for each in self._last)
        [(largest, count)] = kinds.most_common(1)
        if count <= KEYS_MAX // 8 or 2 * kinds[key[:1]] >= count:
            return None
        return next(each for each in self._last if each[:1] == largest)

    def _suppress_overflow(self, now: float) -> str | None:
        """Suppress a message because too many keys are tracked, occasionally reporting the overflow."""
        if now - self._overflow.at < REPEAT_SECONDS:
            self._overflow.more += 1
            return None
        more = self._overflow.more
        self._overflow = _LastMessage("", now)
        return f" (too many distinct messages like this; {more} were suppressed, and more may be)"
