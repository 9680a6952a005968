"""Orders waiting jobs: round-robin across keys, and first in, first out within a key (ACTOR-100).

The *ready queue* contains the next job, or *head*, of each key that has a free slot, and the retries of jobs
that hold a slot. All other waiting jobs are in their key's *backlog*. When a head starts, its successor joins
the back of the ready queue. Finding the next job therefore never scans a backlog or a blocked key.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, Protocol

from casty.replicated.api.table import Table
from casty.replicated.jobs import legacy
from casty.replicated.jobs.position import Position
from casty.replicated.jobs.state import JobState
from casty.replicated.store.pending import View

COUNT_BYTES: Final = 4
_COUNT_MAX: Final = (1 << 8 * COUNT_BYTES) - 1


class Tables(Protocol):
    """The attributes of `JobQueue` that store the order."""

    line: Table[bytes, None]
    keys: Table[str, list[Any]]
    backlog: Table[bytes, None]
    ranking: Table[bytes, None]
    per_key: int


@dataclass(slots=True)
class KeyState:
    """The stored state of a key that has waiting jobs or occupied slots."""

    slots: int = 0
    head: bytes = b""
    """The head's position in the ready queue, or empty if the key has no head."""
    backlog: int = 0
    head_origin: bytes = b""
    """The head's position within the key, if that differs from `head`."""

    @property
    def waiting(self) -> int:
        return self.backlog + bool(self.head)


class FairQueue:
    """Maintains the ready queue, the backlogs and the slots of one job queue during a transaction."""

    __slots__ = ("_tables", "_view")

    def __init__(self, tables: Tables, view: View) -> None:
        self._tables = tables
        self._view = view

    def ready(self, start: bytes | None, page_size: int) -> Iterator[Position]:
        """Iterate over the positions in the ready queue, including those that are added meanwhile."""
        while page := list(islice(self._tables.line.range(start), page_size)):
            for encoded, _ in page:
                if encoded in self._tables.line:
                    yield Position(encoded)
            start = Position(page[-1][0]).scan_after

    def add(self, key: str, revision: bytes, job: JobState) -> None:
        """Put a job at the back of its key or, if it holds a slot, at the back of the ready queue."""
        if job.serial:
            job.position = self._last_position(revision).encoded
        else:  # a new job's own revision already sorts last
            job.position = Position.at(self._view.now, revision).encoded
        if job.has_slot:
            self._tables.line[job.position] = None
            return
        state = self._open(key)
        if state.waiting or self._is_full(state):
            self._add_to_backlog(key, state, job.position)
        else:
            state.head = job.position
            self._tables.line[state.head] = None
        self._close(key, state)

    def remove(self, key: str, revision: bytes, job: JobState) -> None:
        """Remove a waiting job without starting it."""
        unkeyed = legacy.unkeyed_position(revision, job)
        if unkeyed or job.has_slot:
            del self._tables.line[unkeyed or job.position]
        else:
            state = self._open(key)
            if Position(state.head).revision == revision:
                self._remove_head(state)
            else:
                del self._tables.backlog[_backlog_prefix(key) + job.position]
                state.backlog -= 1
            self._close(key, state)
        job.position = b""

    def claim(self, key: str, revision: bytes, job: JobState) -> bool:
        """Take a job out of the ready queue. Return False if it must wait in its key instead of starting."""
        if job.has_slot:
            self.remove(key, revision, job)
            # A deploy may have raised the limit, and a job that keeps failing never releases its slot.
            self._close(key, self._open(key))
            return True
        state = self._open(key)
        unkeyed = legacy.unkeyed_position(revision, job)
        may_start = False
        if unkeyed:
            del self._tables.line[unkeyed]
            job.position = unkeyed
            self._add_to_backlog(key, state, unkeyed)
            self._demote_head(key, state)  # the head may be younger than this job
        elif self._is_full(state):  # a deploy has lowered the limit
            self._demote_head(key, state)
        else:
            self._remove_head(state)
            job.position = b""
            job.has_slot = self._tables.per_key > 0
            state.slots += job.has_slot
            may_start = True
        self._close(key, state)
        return may_start

    def release(self, key: str, job: JobState) -> None:
        """Free a finished job's slot, if it has one."""
        if job.has_slot:
            job.has_slot = False
            state = self._open(key)
            state.slots -= 1
            self._close(key, state)

    def _open(self, key: str) -> KeyState:
        """Load a key's state in order to change it. The caller must then call `_close`."""
        state = KeyState(*self._tables.keys.get(key, ()))
        if state.backlog:
            del self._tables.ranking[_rank(key, state)]
        return state

    def _close(self, key: str, state: KeyState) -> None:
        """Give a key a new head if it can have one, and store its state."""
        if state.backlog and not state.head and not self._is_full(state):
            self._promote_head(key, state)
        if state.backlog:
            self._tables.ranking[_rank(key, state)] = None
        if state.slots or state.waiting:
            self._tables.keys[key] = [state.slots, state.head, state.backlog, state.head_origin]
        else:
            del self._tables.keys[key]

    def _is_full(self, state: KeyState) -> bool:
        return state.slots > 0 and 0 < self._tables.per_key <= state.slots

    def _last_position(self, revision: bytes) -> Position:
        return Position.at(self._view.now, revision, tiebreaker=self._view.new_revision())

    def _add_to_backlog(self, key: str, state: KeyState, position: bytes) -> None:
        self._tables.backlog[_backlog_prefix(key) + position] = None
        state.backlog += 1

    def _promote_head(self, key: str, state: KeyState) -> None:
        prefix = _backlog_prefix(key)
        oldest, _ = next(self._tables.backlog.range(prefix))
        del self._tables.backlog[oldest]
        state.backlog -= 1
        state.head_origin = oldest.removeprefix(prefix)
        state.head = self._last_position(Position(state.head_origin).revision).encoded
        self._tables.line[state.head] = None

    def _demote_head(self, key: str, state: KeyState) -> None:
        if state.head:
            self._add_to_backlog(key, state, state.head_origin or state.head)
            self._remove_head(state)

    def _remove_head(self, state: KeyState) -> None:
        del self._tables.line[state.head]
        state.head = state.head_origin = b""


def _backlog_prefix(key: str) -> bytes:
    return key.encode() + b"\xff"  # UTF-8 never contains this byte


def _rank(key: str, state: KeyState) -> bytes:
    return (_COUNT_MAX - state.waiting).to_bytes(COUNT_BYTES) + key.encode()
