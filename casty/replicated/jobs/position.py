"""`Position`: the sort key that orders the waiting jobs of a queue. Pure."""

from typing import NamedTuple

from casty.replicated.store.keys import time_of
from casty.replicated.store.state_machine import REVISION_BYTES, TIME_BYTES


class Position(NamedTuple):
    """The sort key of a waiting job. Jobs that began to wait earlier sort first.

    It orders both the jobs that are ready to run, and those that wait behind others with the same key. Only
    this class knows the layout. Other code stores and compares `encoded`, but never takes it apart.
    """

    encoded: bytes
    """The stored form: a timestamp, an optional tiebreaker, and the job's revision."""

    @classmethod
    def at(cls, since: int, revision: bytes, tiebreaker: bytes = b"") -> Position:
        """Return the position of a job that starts to wait at `since`, in Unix milliseconds.

        `revision`, an increasing number that the store issues, identifies the job. Jobs of the same millisecond
        sort by it, or by `tiebreaker`, a later such number, if that is given.
        """
        return cls(since.to_bytes(TIME_BYTES) + tiebreaker + revision)

    @property
    def since(self) -> int:
        """When the job started to wait at this position, as Unix time in milliseconds."""
        return time_of(self.encoded)

    @property
    def revision(self) -> bytes:
        """The store revision that identifies the job in its queue."""
        return self.encoded[-REVISION_BYTES:]

    @property
    def scan_after(self) -> bytes:
        """The smallest key that sorts after this position, at which a scan of the later ones starts."""
        return self.encoded + b"\0"
