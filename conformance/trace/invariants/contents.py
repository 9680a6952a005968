"""Two checks of the traffic that a conformance case has recorded.

`SameStates` (invariant W11) checks that nodes which have applied the same log entries have the same state.
`Frames` (invariant W12) checks that each network frame is encoded as the protocol specifies.
"""

import re
from collections.abc import Iterator

from conformance.trace.invariants.attribution import CLIENT, SUITE, UNDER_TEST, Attribution, Observed, Party
from conformance.trace.invariants.cluster_view import Cluster, ClusterView
from conformance.trace.invariants.violation import SERVERS_MAX, STATES_MAX, Violation, trim
from conformance.trace.record import Marked, Raw, Sent
from conformance.wire.frame import FrameError, FrameReader

DIGEST = re.compile(r"applied=(\d+) sha256=([0-9a-f]{64})")


class SameStates:
    """Invariant W11: at each log index, all nodes have the same state and all snapshots have the same term.

    Snapshot bytes are not compared, because the same state can be serialized in different ways. Instead, the
    suite asks each node for a digest of its state (KV-3), and adds it to the trace as
    `Marked(event="digest", text="applied=12 sha256=…")`.
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._ends: dict[tuple[Cluster, int], tuple[int, int, str]] = {}
        self._states: dict[tuple[Cluster, int], tuple[str, int, str]] = {}
        self._latest: dict[str, Party] = {}

    def check(self, seen: Observed) -> Iterator[Violation]:
        """Yield a violation if two snapshots that end at the same index have different last terms."""
        if seen.sender.server is None:
            return
        self._latest[seen.sender.node] = seen.sender
        trim(self._latest, SERVERS_MAX)
        cluster = self._view.cluster_of(seen.sender)
        if seen.kind != "INSTALL_SNAPSHOT_REQ" or cluster is None or not self._view.is_honest(cluster):
            return
        index = seen.message["last_included_index"]
        term = seen.message["last_included_term"]
        first = self._ends.setdefault((cluster, index), (term, seen.index, seen.sender.node))
        trim(self._ends, STATES_MAX)
        if first[0] == term:
            return
        text = (
            f"{first[2]} sent a snapshot that ends at {index} with an entry of term {first[0]} "
            f"(record {first[1]}), {seen.sender.node} one that ends there with term {term} (record "
            f"{seen.index})"
        )
        records = (first[1], seen.index)
        yield Violation("W11", ("SNAP-9",), seen.sender.node, seen.time, records, text)

    def compare_digest(self, index: int, mark: Marked) -> Iterator[Violation]:
        """Yield a violation if a `digest` mark differs from an earlier digest at the same applied index.

        Raises:
            ValueError: The mark has no node, or its text is not of the form `applied=… sha256=…`.
        """
        found = DIGEST.fullmatch(mark.text)
        if found is None or mark.node is None:
            msg = f"record {index}: expected node and applied=… sha256=…, got {mark.node!r} and {mark.text!r}"
            raise ValueError(msg)
        party = self._latest.get(mark.node)
        cluster = self._view.cluster_of(party) if party is not None else None
        if cluster is None or not self._view.is_honest(cluster):
            return
        applied = int(found[1])
        digest = found[2]
        first = self._states.setdefault((cluster, applied), (digest, index, mark.node))
        trim(self._states, STATES_MAX)
        if first[0] == digest:
            return
        text = (
            f"after entry {applied} the state of {first[2]} had the digest {first[0][:12]}… (record "
            f"{first[1]}), "
            f"that of {mark.node} {digest[:12]}… (record {index})"
        )
        yield Violation("W11", ("COMMIT-3", "SNAP-6"), mark.node, mark.time, (first[1], index), text)


class Frames:
    """Invariant W12: every frame matches its schema, unless the suite malformed it on purpose."""

    def __init__(self, attribution: Attribution) -> None:
        self._attribution = attribution

    def check_frame(self, index: int, record: Sent, party: Party | None) -> Iterator[Violation]:
        """Yield a violation if the frame that `Attribution` has just read does not match its schema."""
        if party is None or "malformed" in record.detail.split():
            return
        for problem in self._attribution.problems[:1]:
            what = f"{record.frame.kind}: {problem.description}"
            yield _schema_violation(index, record.time, party, problem.rule, what)

    def check_bytes(self, index: int, record: Raw, party: Party | None) -> Iterator[Violation]:
        """Yield a violation if a node under test sent bytes that cannot be parsed as frames.

        A truncated frame is allowed, because its sender may have been killed or disconnected.
        """
        if party is None or party.role != UNDER_TEST or not self._attribution.complete:
            return
        frames = FrameReader()
        frames.feed(record.data)
        try:
            while frames.next_frame() is not None:
                pass
        except FrameError as error:
            yield _schema_violation(index, record.time, party, error.rule, error.description)


def _schema_violation(index: int, time: float, party: Party, rule: str, what: str) -> Violation:
    by_suite = party.role in (SUITE, CLIENT)
    who = f"the suite itself, as {party.node}," if by_suite else party.node
    return Violation(
        "W12", (rule,), party.node, time, (index,), f"{who} sent (record {index}) {what}", by_suite
    )
