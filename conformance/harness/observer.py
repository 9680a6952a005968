"""Watches the trace of a live cluster, and waits for leaders, elections and connections.

The observer never sends requests. It considers a node the leader while others accept its AppendEntries.
A frame that the proxy dropped is evidence about its sender, but not about its receiver.
"""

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
"""The Raft frame types. Cases duplicate only these, because a duplicated actor request would run twice."""
LOST: Final = ("dropped", "held")
"""The values of `Sent.fate` for frames that the proxy did not deliver."""


class LeaderTerm(NamedTuple):
    """A leader and its term."""

    term: int
    leader: str


class ObservedFrame(NamedTuple):
    """A trace record of a frame, together with its decoded message."""

    record: Sent
    message: Message

    @property
    def source(self) -> str:
        return self.record.source or ""

    @property
    def target(self) -> str:
        return self.record.target or ""

    def failure(self, expected: str) -> ExpectationFailed:
        """Build an `ExpectationFailed` that reports this frame as the unexpected result."""
        return ExpectationFailed(
            expected, f"{self.source}→{self.target} {summary(self.message)}", frame=self.record.frame
        )


class TraceObserver:
    """Searches a cluster's trace and waits for new records, failing the case after `timeout` seconds."""

    def __init__(self, trace: Trace, size: int, timeout: float) -> None:
        self.trace = trace
        self.size = size
        self.timeout = timeout

    @property
    def now(self) -> int:
        """The index that the next trace record will have, for use as a `since` argument."""
        return len(self.trace)

    async def leader(
        self,
        *,
        since: int | None = None,
        followers: int | None = None,
        excluding: Collection[str] = (),
        seconds: float | None = None,
    ) -> LeaderTerm:
        """Wait for a node whose AppendEntries are accepted by enough followers, and return its term and name.

        Args:
            since: The trace index at which to start looking. By default, only future records count.
            followers: The number of followers required. By default, enough to form a majority with the leader.
            excluding: Nodes to ignore, such as a dead leader whose responses may still be in flight.
            seconds: The timeout, if it differs from the observer's default.

        Raises:
            ExpectationFailed: No leader appeared in time.
        """
        wanted = self.size // 2 if followers is None else followers
        following: defaultdict[LeaderTerm, set[str]] = defaultdict(set)

        def is_followed(seen: ObservedFrame) -> bool:
            if not seen.message["success"] or seen.record.fate in LOST or seen.target in excluding:
                return False
            supporters = following[LeaderTerm(seen.message["request_term"], seen.target)]
            supporters.add(seen.source)
            return len(supporters) >= wanted

        expected = f"a leader acknowledged by {wanted} other nodes"
        if excluding:
            expected += f", other than {' or '.join(sorted(excluding))}"
        seen = await self.frame(
            expected, is_followed, protocol.APPEND_ENTRIES_RES, since=since, seconds=seconds
        )
        return LeaderTerm(seen.message["request_term"], seen.target)

    async def frame(
        self,
        expected: str,
        wanted: Callable[[ObservedFrame], bool],
        *types: int,
        since: int | None = None,
        seconds: float | None = None,
    ) -> ObservedFrame:
        """Wait for the first frame of one of `types` that satisfies `wanted`, and return it.

        The search starts at the trace index `since`, or by default at the next record. On a timeout, the case
        fails with `expected` as the description of what was missing.
        """
        found: list[ObservedFrame] = []

        def matches(record: Record) -> bool:
            seen = decode_record(record, *types)
            if seen is None or not wanted(seen):
                return False
            found.append(seen)
            return True

        await self.record(expected, matches, since=since, seconds=seconds)
        return found[0]

    async def record(
        self,
        expected: str,
        wanted: Callable[[Record], bool],
        *,
        since: int | None = None,
        seconds: float | None = None,
    ) -> Record:
        """Wait for the first trace record that satisfies `wanted`, and return it.

        The search starts at the trace index `since`, or by default at the next record. On a timeout, the case
        fails with `expected` as the description of what was missing.
        """
        bound = self.timeout if seconds is None else seconds
        start = self.now if since is None else since
        try:
            return await self.trace.wait(wanted, seconds=bound, start=start)
        except TimeoutError:
            raise ExpectationFailed(expected, f"no such event in the trace for {bound:.1f} s") from None

    async def wait_for_frames(self, count: int, *types: int) -> None:
        """Wait until `count` more frames of the given types (by default, any Raft type) have been sent.

        Cases use this instead of sleeping, because it adapts to the speed of the cluster.
        """
        left = count

        def is_last(record: Record) -> bool:
            nonlocal left
            left -= isinstance(record, Sent) and record.frame.type in (types or RAFT)
            return left <= 0

        await self.record(f"{count} more frames between the nodes", is_last)

    async def rounds(self, count: int, *nodes: str, since: int | None = None) -> dict[str, list[float]]:
        """Wait until each node has started `count` pre-vote rounds, and return the rounds' start times by node.

        Raises:
            ExpectationFailed: A node did not start enough rounds in time.
        """
        start = self.now if since is None else since
        begun: dict[str, dict[int, float]] = {node: {} for node in nodes}

        def is_last(seen: ObservedFrame) -> bool:
            if seen.source in begun:
                begun[seen.source].setdefault(seen.message["seq"], seen.record.time)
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
        """Wait until the first node of each pair has opened a Raft connection to the second."""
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
        """Wait until `times` attempts to connect to `node` have been refused because it is down."""
        left = times

        def is_last(record: Record) -> bool:
            nonlocal left
            left -= isinstance(record, Marked) and (record.node, record.event) == (node, "refused")
            return left <= 0

        await self.record(f"{times} attempts to dial {node} (PEER-2)", is_last, since=since)

    def activity(self, nodes: Collection[str], since: int) -> str:
        """Summarize the Raft frames that `nodes` have sent since a trace index, for a failure message."""
        sent = Counter(
            f"{record.source} sent {record.frame.kind}"
            for record in self.trace[since:]
            if isinstance(record, Sent) and record.source in nodes and record.frame.type in RAFT
        )
        return (
            ", ".join(f"{what} {times} times" for what, times in sorted(sent.items())) or "they sent no frame"
        )

    def frames(self, *types: int, since: int = 0) -> list[ObservedFrame]:
        """Return the decoded frames of the given types that were recorded from the trace index `since` on."""
        return [seen for record in self.trace[since:] if (seen := decode_record(record, *types)) is not None]


def decode_record(record: Record, *types: int) -> ObservedFrame | None:
    """Decode the frame in a trace record. Return None unless it is a well-formed frame of one of `types`."""
    if not isinstance(record, Sent) or record.frame.type not in types:
        return None
    try:
        return ObservedFrame(record, decode(record.frame))
    except PayloadError:
        return None
