"""Observes the trace of a live cluster: waits for leaders, elections and connections.

It never sends a request to a node. A node is the leader while others answer its AppendEntries with success. A
lost frame shows what its sender did, but its receiver does not know of it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple

from conformance import _protocol as protocol
from conformance.outcome import ExpectationFailed
from conformance.trace.record import Marked, Opened, Record, Sent
from conformance.trace.store import Trace
from conformance.wire.describe import summary
from conformance.wire.message import Message, PayloadError, decode

RAFT: Final = frozenset(
    {
        protocol.VOTE_REQUEST,
        protocol.VOTE_RESPONSE,
        protocol.PRE_VOTE_REQUEST,
        protocol.PRE_VOTE_RESPONSE,
        protocol.APPEND_ENTRIES_REQ,
        protocol.APPEND_ENTRIES_RES,
        protocol.INSTALL_SNAPSHOT_REQ,
        protocol.INSTALL_SNAPSHOT_RES,
        protocol.TIMEOUT_NOW,
    }
)
"""The types of Raft frames. Cases duplicate only these, because a duplicated ask would run twice."""
LOST: Final = ("dropped", "held")
"""The fates of frames that did not arrive."""


class LeaderTerm(NamedTuple):
    """A leader and its term."""

    term: int
    leader: str


class Seen(NamedTuple):
    """A Raft frame in the trace."""

    record: Sent
    said: Message

    @property
    def source(self) -> str:
        return self.record.source or ""

    @property
    def target(self) -> str:
        return self.record.target or ""

    def failure(self, expected: str) -> ExpectationFailed:
        """An `ExpectationFailed` that points to this frame."""
        return ExpectationFailed(
            expected, f"{self.source}→{self.target} {summary(self.said)}", frame=self.record.frame
        )


class TraceObserver:
    """Searches a trace and waits for new records, for at most `timeout` seconds."""

    def __init__(self, trace: Trace, size: int, timeout: float) -> None:
        self.trace = trace
        self.size = size
        self.timeout = timeout

    @property
    def now(self) -> int:
        """The index of the next record."""
        return len(self.trace)

    async def leader(
        self,
        *,
        since: int | None = None,
        followers: int | None = None,
        excluding: Collection[str] = (),
        seconds: float | None = None,
    ) -> LeaderTerm:
        """The first node whose AppendEntries enough others answer with success, from `since` or from now on.

        By default, the followers must form a majority with the leader. Nodes in `excluding` do not count,
        although answers to them may still arrive. Raises `ExpectationFailed` if no leader appears in time.
        """
        wanted = self.size // 2 if followers is None else followers
        following: defaultdict[LeaderTerm, set[str]] = defaultdict(set)

        def is_followed(seen: Seen) -> bool:
            if not seen.said["success"] or seen.record.fate in LOST or seen.target in excluding:
                return False
            loyal = following[LeaderTerm(seen.said["request_term"], seen.target)]
            loyal.add(seen.source)
            return len(loyal) >= wanted

        expected = f"a leader acknowledged by {wanted} other nodes"
        if excluding:
            expected += f", other than {' or '.join(sorted(excluding))}"
        seen = await self.frame(
            expected, is_followed, protocol.APPEND_ENTRIES_RES, since=since, seconds=seconds
        )
        return LeaderTerm(seen.said["request_term"], seen.target)

    async def frame(
        self,
        expected: str,
        wanted: Callable[[Seen], bool],
        *types: int,
        since: int | None = None,
        seconds: float | None = None,
    ) -> Seen:
        """The first frame of these types for which `wanted` is true. Raises `ExpectationFailed` with the text
        `expected` if there is none in time."""
        found: list[Seen] = []

        def is_it(record: Record) -> bool:
            seen = look(record, *types)
            if seen is None or not wanted(seen):
                return False
            found.append(seen)
            return True

        await self.record(expected, is_it, since=since, seconds=seconds)
        return found[0]

    async def record(
        self,
        expected: str,
        wanted: Callable[[Record], bool],
        *,
        since: int | None = None,
        seconds: float | None = None,
    ) -> Record:
        """The first record for which `wanted` is true, from `since` or from now on. Raises
        `ExpectationFailed` if there is none in time."""
        bound = self.timeout if seconds is None else seconds
        start = self.now if since is None else since
        try:
            return await self.trace.wait(wanted, seconds=bound, start=start)
        except TimeoutError:
            raise ExpectationFailed(expected, f"no such event in the trace for {bound:.1f} s") from None

    async def wait_for_frames(self, count: int, *types: int) -> None:
        """Returns after `count` more frames of these types; by default, of all Raft types.

        Cases use it as a clock that follows the speed of the cluster.
        """
        left = count

        def is_last(record: Record) -> bool:
            nonlocal left
            left -= isinstance(record, Sent) and record.frame.type in (types or RAFT)
            return left <= 0

        await self.record(f"{count} more frames between the nodes", is_last)

    async def rounds(self, count: int, *nodes: str, since: int | None = None) -> dict[str, list[float]]:
        """Waits until each node has started `count` rounds of pre-votes; returns the start times by node.

        Raises `ExpectationFailed` if that takes too long.
        """
        start = self.now if since is None else since
        begun: dict[str, dict[int, float]] = {node: {} for node in nodes}

        def is_last(seen: Seen) -> bool:
            if seen.source in begun:
                begun[seen.source].setdefault(seen.said["seq"], seen.record.time)
            return all(len(times) >= count for times in begun.values())

        expected = f"{count} pre-vote rounds from {', '.join(nodes)} (ELECT-1)"
        try:
            await self.frame(expected, is_last, protocol.PRE_VOTE_REQUEST, since=start)
        except ExpectationFailed as failure:
            raise ExpectationFailed(
                expected, f"{self.activity(nodes, start)}, in {self.timeout:.1f} s"
            ) from failure
        return {node: list(times.values()) for node, times in begun.items()}

    async def connected(self, pairs: Iterable[tuple[str, str]], *, since: int = 0) -> None:
        """Returns when, in each pair, the first node has dialled the second for Raft. Raises
        `ExpectationFailed` if one does not."""
        missing = set(pairs)

        def is_last(record: Record) -> bool:
            if isinstance(record, Opened) and record.lane != "actor":
                missing.discard((record.dialler or "", record.listener))
            return not missing

        try:
            await self.record("", is_last, since=since)
        except ExpectationFailed:
            left = ", ".join(f"{dialler}→{listener}" for dialler, listener in sorted(missing))
            raise ExpectationFailed(
                "each node to dial each other for Raft (PEER-2, PEER-6)", f"no hello {left} in time"
            ) from None

    async def refused(self, node: str, times: int, *, since: int | None = None) -> None:
        """Returns after `times` connections that failed because this node does not listen."""
        left = times

        def is_last(record: Record) -> bool:
            nonlocal left
            left -= isinstance(record, Marked) and (record.node, record.event) == (node, "refused")
            return left <= 0

        await self.record(f"{times} attempts to dial {node} (PEER-2)", is_last, since=since)

    def activity(self, nodes: Collection[str], since: int) -> str:
        """How many Raft frames of each type these nodes have sent since then, as text."""
        sent = Counter(
            f"{record.source} sent {record.frame.kind}"
            for record in self.trace[since:]
            if isinstance(record, Sent) and record.source in nodes and record.frame.type in RAFT
        )
        return (
            ", ".join(f"{what} {times} times" for what, times in sorted(sent.items())) or "they sent no frame"
        )

    def frames(self, *types: int, since: int = 0) -> list[Seen]:
        """All frames of these types so far, from `since` on."""
        return [seen for record in self.trace[since:] if (seen := look(record, *types)) is not None]


def look(record: Record, *types: int) -> Seen | None:
    """The frame of a record; None if it has another type or is malformed."""
    if not isinstance(record, Sent) or record.frame.type not in types:
        return None
    try:
        return Seen(record, decode(record.frame))
    except PayloadError:
        return None
