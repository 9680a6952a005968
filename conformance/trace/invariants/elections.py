"""Checks W1, W2 and W3: each term has one elected leader and one vote per server, and terms never fall."""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field

from conformance.trace.invariants import violation as invariant
from conformance.trace.invariants.attribution import ANSWERS, Observed
from conformance.trace.invariants.cluster_view import ClusterView
from conformance.trace.invariants.configurations import describe_quorum, is_quorum
from conformance.trace.invariants.leader_term import LEADER_TERMS_MAX, Key, LeaderTerm
from conformance.trace.invariants.violation import IRREGULAR_RESPONSE, Violation
from conformance.wire.message import Configuration, Server

LEADING = ("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ")


class OneLeader:
    """Invariant W1: at most one server acts as the leader of a term, and only after it was elected."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._leaders: dict[tuple[object, int], LeaderTerm] = {}

    def check(self, seen: Observed) -> Iterator[Violation]:
        """Yield violations if the message comes from an unelected leader or a term's second leader."""
        leader = self._view.leader
        if seen.kind not in LEADING or leader is None or not seen.is_under_test:
            return
        if leader.led_record == seen.index:
            yield from self._check_elected(seen, leader)
        yield from self._check_unique(seen, leader)

    def _check_elected(self, seen: Observed, leader: LeaderTerm) -> Iterator[Violation]:
        """Yield a violation if a new leader has not received enough votes (VOTE-6, FORM-3).

        Votes are recorded before they are delivered, so all of them precede the leader's first request.
        """
        if not self._view.attribution.complete or self._view.leader_terms.forgot:
            return
        if self._view.is_elected(leader, {leader.server, *leader.grants}):
            return
        if leader.members is None:
            text = (
                f"{leader.name} leads term {leader.term} (record {seen.index}) but never asked for votes in it"
            )
            yield Violation("W1", ("VOTE-6",), leader.name, seen.time, (seen.index,), text)
            return
        of = "all" if leader.formation else " or ".join(map(describe_quorum, self._view.electorates(leader)))
        grants = leader.grants
        voters = (
            ", ".join(f"{server.node_id} (record {record})" for server, record in grants.items()) or "no server"
        )
        text = (
            f"{leader.name} asked for votes in term {leader.term} (record {leader.asked_record}), needs {of}, "
            f"and leads (record {seen.index}); besides itself, {voters} voted for it"
        )
        records = (leader.asked_record, *grants.values(), seen.index)
        deviation = ""
        if leader.formation and is_quorum(Configuration(b"", leader.members), {leader.server, *grants}):
            deviation = "Raft needs only a majority of the votes, even in the first election."
        elif leader.got_irregular_vote:
            deviation = IRREGULAR_RESPONSE
        rules = ("VOTE-6", "FORM-3") if leader.formation else ("VOTE-6",)
        yield Violation("W1", rules, leader.name, seen.time, records, text, deviation=deviation)

    def _check_unique(self, seen: Observed, leader: LeaderTerm) -> Iterator[Violation]:
        cluster = self._view.cluster_of(seen.sender)
        if cluster is None or not self._view.is_honest(cluster):
            return
        first = self._leaders.setdefault((cluster, leader.term), leader)
        invariant.trim(self._leaders, LEADER_TERMS_MAX)
        if first.key == leader.key or first.led_record is None:
            return
        text = (
            f"{first.name} leads term {leader.term} (record {first.led_record}), "
            f"and so does {leader.name} (record {seen.index})"
        )
        records = (first.led_record, seen.index)
        yield Violation("W1", ("VOTE-2", "VOTE-6"), leader.name, seen.time, records, text)


@dataclass(slots=True)
class _Vote:
    candidate: Server
    record: int
    how: str


class OneVote:
    """Invariant W2: a server votes for at most one candidate per term, even across restarts.

    In the election that forms a cluster, it also votes only for a member list that includes itself.
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._votes: dict[tuple[Key, int], _Vote] = {}

    def check(self, seen: Observed) -> Iterator[Violation]:
        """Yield violations if the message casts a second vote in a term, or an invalid formation vote."""
        if not seen.is_under_test or seen.receiver.server is None or seen.sender.server is None:
            return
        if seen.kind == "VOTE_REQUEST":
            vote = _Vote(seen.sender.server, seen.index, f"voted for itself in term {seen.term}")
            yield from self._cast(seen, seen.term, vote)
        elif seen.kind == "VOTE_RESPONSE" and seen.message["vote_granted"]:
            term: int = seen.message["request_term"]
            how = f"granted {seen.receiver.node} its vote in term {term}"
            yield from self._cast(seen, term, _Vote(seen.receiver.server, seen.index, how))
            yield from self._check_listed(seen)

    def _cast(self, seen: Observed, term: int, vote: _Vote) -> Iterator[Violation]:
        first = self._votes.setdefault((seen.sender.key, term), vote)
        invariant.trim(self._votes, invariant.VOTES_MAX)
        if first.candidate == vote.candidate:
            return
        again = first.candidate.node_id == vote.candidate.node_id
        other = f", whose storage id is now {_short(vote.candidate)}" if again else ""
        text = (
            f"{seen.sender.node} {first.how} (record {first.record}), "
            f"then {vote.how}{other} (record {vote.record})"
        )
        records = (first.record, vote.record)
        deviation = "Raft assumes that a candidate never loses its disk." if again else ""
        yield Violation("W2", ("VOTE-2",), seen.sender.node, seen.time, records, text, deviation=deviation)

    def _check_listed(self, seen: Observed) -> Iterator[Violation]:
        """Yield a violation if a server votes to form a cluster that does not include it (FORM-4, FORM-5)."""
        if seen.asked is None or not seen.asked.message["formation"]:
            return
        members = seen.asked.message["members"]
        if seen.sender.server in members:
            return
        text = (
            f"{seen.sender.node} (storage id {_short(seen.sender.server)}) granted "
            f"{seen.receiver.node} its vote (record {seen.index}), but is not in the request's "
            f"member list (record {seen.asked.index})"
        )
        records = (seen.asked.index, seen.index)
        deviation = "Raft is given its first configuration, so it has no rules for forming a cluster."
        yield Violation(
            "W2", ("FORM-4", "FORM-5"), seen.sender.node, seen.time, records, text, deviation=deviation
        )


def _short(server: Server | None) -> str:
    return server.store_id.hex()[:8] if server is not None else "?"


@dataclass(slots=True)
class _TermHistory:
    """The increasing terms that one server has sent, and the index of the first record that shows each."""

    records: list[int] = field(default_factory=list[int])
    terms: list[int] = field(default_factory=list[int])
    boots: dict[bytes, tuple[int, int]] = field(default_factory=dict[bytes, tuple[int, int]])
    """The highest term sent before each process start, and the index of its record, by boot id."""

    def before(self, record: int) -> tuple[int, int]:
        """Return (term, record index) for the highest term sent before `record`, or (-1, -1)."""
        at = bisect_left(self.records, record)
        return (self.terms[at - 1], self.records[at - 1]) if at else (-1, -1)


@dataclass(slots=True)
class _Sequence:
    """The latest RequestVote state of one sender on one connection.

    `is_ordered` becomes False once the sequence numbers show that requests were written out of order.
    """

    seq: int
    term: int
    record: int
    is_ordered: bool = True


class RisingTerm:
    """Invariant W3: a server never sends a lower term than it sent before, even after a restart (TERM-4).

    Frames on different connections may be recorded out of order, so only three kinds of ordering are trusted:

    - A response was written after every record that precedes its request.
    - A frame of a restarted process was written after all frames of its predecessors.
    - Vote requests on one connection were written in the order of their sequence numbers.
    """

    def __init__(self) -> None:
        self._histories: dict[Key, _TermHistory] = {}
        self._sequences: dict[tuple[int, str], _Sequence] = {}

    def check(self, seen: Observed) -> Iterator[Violation]:
        """Yield a violation if the message has a lower term than one that its sender certainly sent earlier."""
        if seen.sender.server is None:
            return
        history = self._histories.setdefault(seen.sender.key, _TermHistory())
        invariant.trim(self._histories, invariant.SERVERS_MAX)
        floor = self._floor(history, seen)
        relies_on_timing = True
        if seen.kind == "VOTE_REQUEST":
            in_sequence = self._before_in_sequence(seen)
            if seen.term < in_sequence[0]:
                floor = in_sequence
                relies_on_timing = False
        if seen.is_under_test and seen.term < floor[0]:
            text = (
                f"{seen.sender.node} said term {floor[0]} (record {floor[1]}), "
                f"then term {seen.term} (record {seen.index})"
            )
            records = (floor[1], seen.index)
            yield Violation(
                "W3",
                ("TERM-4", "PERSIST-1"),
                seen.sender.node,
                seen.time,
                records,
                text,
                relies_on_timing=relies_on_timing,
            )
        if not history.terms or seen.term > history.terms[-1]:
            history.terms.append(seen.term)
            history.records.append(seen.index)

    def _floor(self, history: _TermHistory, seen: Observed) -> tuple[int, int]:
        """Return (term, record index) for the highest term sent before the message's process or request."""
        floor = history.boots.setdefault(seen.sender.boot, history.before(seen.index))
        if seen.kind in ANSWERS and seen.asked is not None:
            floor = max(floor, history.before(seen.asked.index))
        return floor

    def _before_in_sequence(self, seen: Observed) -> tuple[int, int]:
        seq: int = seen.message["seq"]
        sequence = self._sequences.get((seen.connection, seen.sender.node))
        if sequence is None:
            self._sequences[seen.connection, seen.sender.node] = _Sequence(seq, seen.term, seen.index)
            invariant.trim(self._sequences, invariant.SEQUENCES_MAX)
            return -1, -1
        sequence.is_ordered = sequence.is_ordered and seq > sequence.seq
        floor = (sequence.term, sequence.record) if sequence.is_ordered else (-1, -1)
        if seen.term > sequence.term:
            sequence.term = seen.term
            sequence.record = seen.index
        sequence.seq = seq
        return floor
