"""Client sessions, which deduplicate retried messages (Raft thesis §6.3). Pure.

A client that gets no response retries, possibly with another leader. Sessions live in the store and are
written in the same batch as a message's effects, so any leader can detect a duplicate (spec SESSION-2):

    sequence 1 ── 2 ── 3 ── 4 ── 5 ── 6 ── 7 ── 8
             answered  │ first_open   │ last    │
                       └── replies ───┘         └ out of order if its predecessor 7 is missing

Messages run in sequence order. Each names its predecessor, so the client can skip the ones it has abandoned.
An abandoned message can no longer take effect once a later one has run.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from casty.base.containers import OrderedSet
from casty.base.sorted_map import end_of
from casty.raft.types import Millis
from casty.replicated.protocol.requests import OUTDATED, SESSION_BYTES, Response
from casty.replicated.store.keys import REPLIES, SESSIONS
from casty.replicated.store.pending import PendingState
from casty.serialization.packing import pack, unpack

SESSIONS_MAX = 8192
"""The maximum number of sessions, which is twice the client connections that a member accepts.

The rest is for members, and for clients that exited without closing theirs. A new leader loads all sessions.
"""

IDLE_MILLIS: Final = 3_600_000
"""A session expires after being idle for this long, which is far longer than a typical call's timeout."""

REPLIES_MAX: Final = 1024
REPLY_BYTES_MAX = 64 << 20
"""Limits on the replies kept per session, so that a client that never acknowledges cannot fill the store."""

REPLY_BYTES: Final = 24
RECORD_BYTES: Final = 160
"""Upper bounds on the encoding overhead of a stored reply and of a session record."""

type Reply = tuple[int, str, bytes]
"""A sequence number with the status and data of its response."""


class _Group(NamedTuple):
    """The highest sequence number and total size of the replies that one batch stored for a session."""

    last: int
    size: int


class Session:
    """The leader's view of one client session."""

    __slots__ = (
        "first_open",
        "groups",
        "id",
        "identity",
        "is_open",
        "last",
        "new_replies",
        "owner",
        "stored_bytes",
        "used",
    )

    def __init__(self, session_id: bytes, owner: str, last: int, used: Millis) -> None:
        self.id = session_id
        self.owner = owner
        self.identity = owner
        """The client identity whose quota this session counts against. Without TLS, it is the client's host."""
        self.is_open = True
        """False once the session is closed or its table is discarded. Look it up again by its id then."""
        self.last = last
        """The highest sequence number that has run."""
        self.used = used
        self.first_open = 0
        """The lowest sequence number that the client still waits for, as far as this leader knows."""
        self.groups: deque[_Group] | None = None
        """The groups of stored replies, oldest first, or None until they are loaded."""
        self.stored_bytes = 0
        self.new_replies: list[Reply] = []
        """The replies to store with the next batch."""

    def replies_key(self, sequence: int) -> bytes:
        return REPLIES + self.id + sequence.to_bytes(8)


class Sessions:
    """The leader's table of client sessions. Changes are saved once per batch, not once per message."""

    def __init__(self, pending: PendingState, random_bytes: Callable[[int], bytes]) -> None:
        self._pending = pending
        self._random_bytes = random_bytes
        found = (_decode(key, value) for key, value in pending.data.with_prefix(SESSIONS))
        self._open = OrderedDict((each.id, each) for each in sorted(found, key=lambda each: each.used))
        """The open sessions by id, least recently used first."""
        self._counts = Counter(each.identity for each in self._open.values())
        """The number of open sessions of each client identity that has any."""
        self._changed: OrderedSet[Session] = OrderedSet()
        self._last_read: tuple[bytes, dict[int, Response]] = (b"", {})
        """The most recently decoded group of replies, cached because duplicates arrive in runs."""

    @property
    def is_full(self) -> bool:
        return len(self._open) >= SESSIONS_MAX

    def open(self, owner: str, identity: str | None = None) -> Session:
        """Open a new session (spec SESSION-4).

        If the table is full, the client with the most sessions loses its least recently used session.
        """
        if self.is_full:
            most = max(self._counts.values())
            self.close(next(each for each in self._open.values() if self._counts[each.identity] == most))
        session = Session(self._random_bytes(SESSION_BYTES), owner, 0, self._pending.now)
        session.identity = identity or owner
        self._open[session.id] = session
        self._counts[session.identity] += 1
        self._use(session)
        return session

    def find(self, session_id: bytes, owner: str) -> Session | None:
        """Return the session with this id, or None if it does not exist or has a different owner."""
        session = self._open.get(session_id)
        if session is not None and session.owner == owner:
            return session
        return None

    def close(self, session: Session) -> None:
        session.is_open = False
        del self._open[session.id]
        self._decrement_count(session.identity)
        self._changed.discard(session)
        self._pending.set(SESSIONS + session.id, None)
        self._pending.delete_range(REPLIES + session.id, end_of(REPLIES + session.id))

    def set_identity(self, session: Session, identity: str) -> None:
        """Count an open session against the quota of another client identity."""
        self._decrement_count(session.identity)
        session.identity = identity
        self._counts[identity] += 1

    def _decrement_count(self, identity: str) -> None:
        self._counts[identity] -= 1
        if not self._counts[identity]:
            del self._counts[identity]

    def discard(self) -> None:
        """Invalidate this table's `Session` objects, which may reflect writes that will never be committed.

        The stored sessions remain, and the next pending state loads them again.
        """
        for session in self._open.values():
            session.is_open = False

    def first_idle(self, now: Millis) -> Session | None:
        """Return the least recently used session if it has exceeded the idle timeout."""
        oldest = next(iter(self._open.values()), None)
        if oldest is not None and now - oldest.used > IDLE_MILLIS:
            return oldest
        return None

    def acknowledge(self, session: Session, first_open: int) -> None:
        """Record that the client no longer needs the replies with sequence numbers below `first_open`.

        Those replies are deleted the next time that the session is saved.
        """
        session.first_open = max(session.first_open, first_open)

    def record(self, session: Session, sequence: int, status: str, data: bytes) -> None:
        """Store a message's response, so that duplicates of the message receive the same response."""
        if session not in self._changed:
            self._use(session)
        session.last = sequence
        session.new_replies.append((sequence, status, data))
        self._pending.reserve(len(data) + REPLY_BYTES)

    def stored_response(self, session: Session, sequence: int) -> Response:
        """Return the stored response for a duplicate message, or OUTDATED if the response was discarded."""
        if session.new_replies and sequence >= session.new_replies[0][0]:
            replies = {each: Response(status, data) for each, status, data in session.new_replies}
            return replies.get(sequence, Response(OUTDATED))
        key = self._pending.data.first(REPLIES + session.id, session.replies_key(sequence))
        if key is None:
            return Response(OUTDATED)
        if key != self._last_read[0]:
            stored: Any = unpack(self._pending.data.get(key) or b"")
            self._last_read = key, {each: Response(status, data) for each, status, data in stored}
        return self._last_read[1].get(sequence, Response(OUTDATED))

    def write_changes(self) -> None:
        """Write the changed sessions to the pending state. Call this just before appending a batch."""
        for session in self._changed:
            groups = self._forget_replies(session)
            if session.new_replies:
                value = pack(session.new_replies)
                session.new_replies = []
                self._pending.set(session.replies_key(session.last), value)
                groups.append(_Group(session.last, len(value)))
                session.stored_bytes += len(value)
            self._pending.set(SESSIONS + session.id, pack((session.owner, session.last, session.used)))
        self._changed.clear()

    def _use(self, session: Session) -> None:
        session.used = self._pending.now
        self._open.move_to_end(session.id)
        self._changed.add(session)
        self._pending.reserve(RECORD_BYTES + 4 * len(session.owner))

    def _forget_replies(self, session: Session) -> deque[_Group]:
        """Delete acknowledged and excess replies, and return the remaining groups (spec SESSION-5)."""
        groups = session.groups
        if groups is None:
            stored = self._pending.data.with_prefix(REPLIES + session.id)
            groups = session.groups = deque(_Group(int.from_bytes(key[-8:]), len(data)) for key, data in stored)
            session.stored_bytes = sum(group.size for group in groups)
        first_kept = max(session.first_open, session.last - REPLIES_MAX + 1)
        forgotten: list[_Group] = []
        while groups and (groups[0].last < first_kept or session.stored_bytes > REPLY_BYTES_MAX):
            forgotten.append(groups.popleft())
            session.stored_bytes -= forgotten[-1].size
        if len(forgotten) == 1:  # the usual case, and cheaper than a range
            self._pending.set(session.replies_key(forgotten[0].last), None)
        elif forgotten:
            self._pending.delete_range(session.replies_key(0), session.replies_key(forgotten[-1].last + 1))
        return groups


def _decode(key: bytes, value: bytes) -> Session:
    fields: Any = unpack(value)
    return Session(key[len(SESSIONS) :], *fields)
