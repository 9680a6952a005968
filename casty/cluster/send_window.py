"""`SendWindow` says how many waiting requests a client may send to an overloaded leader. Pure.

After a refusal the client sends in rounds. A round begins when all requests have their answers, because a
request has no effect while an earlier one of its session is missing. A round has twice as many requests as the
leader has executed in the one before, and at least one. So the leader gets few requests that it must refuse.
"""

from __future__ import annotations


class SendWindow:
    """Counts the requests of a client, and limits them while the leader is overloaded."""

    def __init__(self) -> None:
        self.is_limited = False
        self.unanswered = 0
        self.executed = 0
        """In this round."""

    def limit(self) -> None:
        """Notes that the leader has refused a request because it is overloaded."""
        if not self.is_limited:
            self.is_limited, self.executed = True, 0

    def release(self, waiting: int) -> int:
        """How many of the waiting requests may be sent now. The limit ends when all of them may."""
        if not self.is_limited:
            return waiting
        if self.unanswered:
            return 0
        size, self.executed = max(1, 2 * self.executed), 0
        self.is_limited = size < waiting
        return min(size, waiting)
