"""`Sessions`: lets each message of a client take effect once, however often it arrives (thesis §6.3). Pure.

A client that gets no response sends its request again, perhaps to another leader. Sessions are keys of the
store, and are written in the same batch as the effects. So each leader can decide alone (spec SESSION-2):

    serial   1 ── 2 ── 3 ── 4 ── 5 ── 6 ── 7 ── 8
             answered  │ first_open   │ last    │
                       └── replies ───┘         └ early if it comes after 7, which is missing

A session runs its messages in the order of their serials. Each names the one that comes before it, so the
client can leave out those that it has given up. These have no effect any more once a later one has run.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from casty.base.containers import OrderedSet
from casty.base.sorted_map import end_of
from casty.raft.types import Millis
from casty.replicated.protocol.requests import OUTDATED, SESSION_BYTES, Response
from casty.replicated.store.keys import REPLIES, SESSIONS
from casty.replicated.store.pending import PendingState
from casty.values.packing import pack, unpack

SESSIONS_MAX = 1024
"""Each new leader reads them all, which takes about 2 ms."""

IDLE_MILLIS: Final = 3_600_000
"""A session ends when it was not used for so long. That is far beyond the timeout of a call."""

REPLIES_MAX: Final = 1024
REPLY_BYTES_MAX = 64 << 20
"""A session forgets older replies, so a client that acknowledges none cannot fill the store."""

REPLY_BYTES: Final = 24
RECORD_BYTES: Final = 160
"""The most that a batch needs for a reply besides its data, and for a session besides its owner."""

type Reply = tuple[int, str, bytes]
"""A serial, with the status and the data of its response."""


class _Group(NamedTuple):
    """The replies that one batch has stored."""

    last: int
    size: int


class Session:
    """One client, as the pending state has it."""

    __slots__ = ("first_open", "groups", "id", "last", "new_replies", "owner", "party", "stored_bytes", "used")

    def __init__(self, session_id: bytes, owner: str, last: int, used: Millis) -> None:
        self.id = session_id
        self.owner = owner
        self.party = owner
        """Whose share it counts for. Without TLS that is the host, once this leader has heard from it."""
        self.last = last
        """The highest serial that has run."""
        self.used = used
        self.first_open = 0
        """The client waits for no lower serial, as far as this leader has heard."""
        self.groups: deque[_Group] | None = None
        """In order; None until they are read from the store."""
        self.stored_bytes = 0
        self.new_replies: list[Reply] = []
        """Those of the next batch."""

    def count_for(self, party: str) -> None:
        self.party = party

    def replies_key(self, sequence: int) -> bytes:
        return REPLIES + self.id + sequence.to_bytes(8)


class Sessions:
    """All sessions of one pending state. It writes for each session and batch, not for each message."""

    def __init__(self, pending: PendingState, random_bytes: Callable[[int], bytes]) -> None:
        self._pending = pending
        self._random_bytes = random_bytes
        found = (_decode(key, value) for key, value in pending.data.with_prefix(SESSIONS))
        self._open = OrderedDict((each.id, each) for each in sorted(found, key=lambda each: each.used))
        """The least recently used is first."""
        self._changed: OrderedSet[Session] = OrderedSet()
        self._last_read: tuple[bytes, dict[int, Response]] = (b"", {})
        """Copies come in a row, so one group is decoded once for all of them."""

    @property
    def is_full(self) -> bool:
        return len(self._open) >= SESSIONS_MAX

    def open(self, owner: str, party: str | None = None) -> Session:
        """Opens a session. At the limit, the party with the most sessions loses its oldest (spec SESSION-4)."""
        if self.is_full:
            [(largest, _)] = Counter([each.party for each in self._open.values()]).most_common(1)
            self.close(next(each for each in self._open.values() if each.party == largest))
        session = Session(self._random_bytes(SESSION_BYTES), owner, 0, self._pending.now)
        session.party = party or owner
        self._open[session.id] = session
        self._use(session)
        return session

    def find(self, session_id: bytes, owner: str) -> Session | None:
        """The open session with this id; None if there is none, or if it has another owner."""
        session = self._open.get(session_id)
        return session if session is not None and session.owner == owner else None

    def close(self, session: Session) -> None:
        del self._open[session.id]
        self._changed.discard(session)
        self._pending.set(SESSIONS + session.id, None)
        self._pending.delete_range(REPLIES + session.id, end_of(REPLIES + session.id))

    def first_idle(self, now: Millis) -> Session | None:
        """The session that was not used for the longest time, if that is too long."""
        oldest = next(iter(self._open.values()), None)
        return oldest if oldest is not None and now - oldest.used > IDLE_MILLIS else None

    def acknowledge(self, session: Session, first_open: int) -> None:
        """Notes that the client waits for no lower serial. The next batch of the session forgets their
        replies."""
        session.first_open = max(session.first_open, first_open)

    def record(self, session: Session, sequence: int, status: str, data: bytes) -> None:
        """Notes the response to a message that has run."""
        if session not in self._changed:
            self._use(session)
        session.last = sequence
        session.new_replies.append((sequence, status, data))
        self._pending.reserve(len(data) + REPLY_BYTES)

    def stored_response(self, session: Session, sequence: int) -> Response:
        """The response to a copy of a message that has run."""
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
        """Writes the sessions that the next batch changes. Call it before the batch ends."""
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
        """Deletes the replies that are acknowledged or beyond the limits (spec SESSION-5). Returns the rest."""
        if (groups := session.groups) is None:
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
