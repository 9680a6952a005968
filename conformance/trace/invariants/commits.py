"""Checks W6 and W10: commits are backed by a majority, and commit and match indexes stay within bounds."""

from collections.abc import Iterator
from dataclasses import dataclass

from conformance.trace.invariants import violation as invariant
from conformance.trace.invariants.attribution import UNDER_TEST, Observed
from conformance.trace.invariants.cluster_view import ClusterView
from conformance.trace.invariants.configurations import describe_quorum
from conformance.trace.invariants.leader_term import LeaderTerm
from conformance.trace.invariants.violation import IRREGULAR_RESPONSE, Violation


class JustifiedCommit:
    """Invariant W6: a leader announces commit index N only after a majority has acknowledged it.

    The acknowledgments must cover an entry of the leader's own term at N or above. Alternatively, the leader
    may
    have learned of the commit from an earlier leader, a snapshot, or an earlier term of its own. The leader
    always
    counts toward the majority, because no message shows whether its own write was durable (COMMIT-2).
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view

    def check(self, seen: Observed) -> Iterator[Violation]:
        """Yield a violation if the message announces a commit index that its leader cannot justify."""
        leader = self._view.leader
        if seen.kind != "APPEND_ENTRIES_REQ" or leader is None:
            return
        commit = seen.message["leader_commit"]
        own = self._view.known_by(seen.sender.key)
        known = own.best
        if commit <= known:
            return
        own.learn(commit, seen.index)
        applies = seen.is_under_test and seen.sender.tamper_count == 0 and self._view.attribution.complete
        if not applies or leader.members is None or leader.is_unreliable:
            return
        text = f"{leader.name}, leader of term {leader.term}, announced commit index {commit} "
        text += f"(record {seen.index}), but knew only {known} as committed; {self._describe_progress(leader)}"
        records = (*(record for _, record in leader.matches.values()), seen.index)
        deviation = IRREGULAR_RESPONSE if leader.got_irregular_ack else ""
        yield Violation("W6", ("COMMIT-1",), leader.name, seen.time, records, text, deviation=deviation)

    def _describe_progress(self, leader: LeaderTerm) -> str:
        """Describe what each follower has acknowledged, and which quorum the leader needs."""
        electorates = self._view.electorates(leader)
        voters = {server for each in electorates for server in (*each.voters, *each.outgoing)}
        progress = [(voter, leader.matches.get(voter)) for voter in sorted(voters - {leader.server})]
        matches = ", ".join(
            f"{voter.node_id} up to {match[0]} (record {match[1]})" if match else f"{voter.node_id} nothing"
            for voter, match in progress
        )
        return (
            f"acknowledged were: {matches}; its first entry of term {leader.term} is at {leader.first_own} or "
            f"later, and {' or '.join(map(describe_quorum, electorates))} must have it"
        )


@dataclass(slots=True)
class _Sequence:
    """The latest AppendEntries state of one sender on one connection.

    `is_ordered` becomes False once the sequence numbers show that requests were written out of order.
    """

    seq: int
    term: int
    commit: int
    record: int
    is_ordered: bool = True


class Monotone:
    """Invariant W10: a leader's announced commit index never falls, and no match index exceeds its request."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._sequences: dict[tuple[int, str], _Sequence] = {}

    def check(self, seen: Observed) -> Iterator[Violation]:
        """Yield a violation if the message lowers the commit index or acknowledges too many entries."""
        if seen.sender.role != UNDER_TEST:
            return
        if seen.kind == "APPEND_ENTRIES_REQ":
            yield from self._commit(seen)
        elif seen.kind == "APPEND_ENTRIES_RES" and seen.message["success"]:
            yield from self._match(seen)

    def _commit(self, seen: Observed) -> Iterator[Violation]:
        seq = seen.message["seq"]
        commit = seen.message["leader_commit"]
        sequence = self._sequences.get((seen.connection, seen.sender.node))
        if sequence is None:
            self._sequences[seen.connection, seen.sender.node] = _Sequence(seq, seen.term, commit, seen.index)
            invariant.trim(self._sequences, invariant.SEQUENCES_MAX)
            return
        sequence.is_ordered = sequence.is_ordered and seq > sequence.seq
        sequence.seq = seq
        if seen.term != sequence.term:
            sequence.term = seen.term
            sequence.commit = commit
            sequence.record = seen.index
        elif commit >= sequence.commit:
            sequence.commit = commit
            sequence.record = seen.index
        elif sequence.is_ordered:
            text = (
                f"{seen.sender.node}, leader of term {seen.term}, announced commit index {sequence.commit} "
                f"(record {sequence.record}), then {commit} (record {seen.index})"
            )
            records = (sequence.record, seen.index)
            deviation = "A Raft leader may announce less than its commit index."
            yield Violation(
                "W10", ("COMMIT-10",), seen.sender.node, seen.time, records, text, deviation=deviation
            )

    def _match(self, seen: Observed) -> Iterator[Violation]:
        """Yield a violation if a response's match index lies beyond the entries of its request (APPEND-7)."""
        if seen.asked is None:
            return
        request = seen.asked.message
        match = seen.message["match_index"]
        end = request["prev_log_index"] + len(request["entries"])
        if match <= end or seen.asked.term != seen.message["request_term"]:
            return
        text = (
            f"{seen.receiver.node} asked {seen.sender.node} about entries up to {end} "
            f"(record {seen.asked.index}), and {seen.sender.node} answered that it matches up to {match} "
            f"(record {seen.index})"
        )
        records = (seen.asked.index, seen.index)
        yield Violation("W10", ("APPEND-7",), seen.sender.node, seen.time, records, text)
