"""The invariants W6 and W10: a majority acknowledged what is committed, and indexes stay in bounds."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from conformance.trace.invariants import violation as invariant
from conformance.trace.invariants.attribution import UNDER_TEST, Observed
from conformance.trace.invariants.cluster_view import ClusterView
from conformance.trace.invariants.configurations import shown
from conformance.trace.invariants.leader_term import LeaderTerm
from conformance.trace.invariants.violation import IRREGULAR_RESPONSE, Violation


class JustifiedCommit:
    """W6. Before a leader announces commit index N, a majority acknowledged an entry of its term at N or above.

    The leader may also have known N as committed before: from an earlier leader, a snapshot, or an earlier term
    of its own. An acknowledgement is recorded before the leader gets it, and so before the announcement. The
    leader counts as one of the majority; no message shows whether its own disk had the entry (COMMIT-2)."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view

    def check(self, seen: Observed) -> Iterator[Violation]:
        leader = self._view.leader
        if seen.kind != "APPEND_ENTRIES_REQ" or leader is None:
            return
        commit = seen.message["leader_commit"]
        own = self._view.known_by(seen.sender.key)
        known = own.best
        if commit <= known:
            return
        own.learn(commit, seen.index)
        applies = seen.is_under_test and seen.sender.life == 0 and self._view.attribution.complete
        if not applies or leader.members is None or leader.is_unreliable:
            return
        text = f"{leader.name}, leader of term {leader.term}, announced commit index {commit} "
        text += f"(record {seen.index}), but knew only {known} as committed; {self._reached(leader)}"
        records = (*(record for _, record in leader.matches.values()), seen.index)
        deviation = IRREGULAR_RESPONSE if leader.got_irregular_ack else ""
        yield Violation("W6", ("COMMIT-1",), leader.name, seen.time, records, text, deviation=deviation)

    def _reached(self, leader: LeaderTerm) -> str:
        """What the other servers acknowledged, and what the leader needs."""
        electorates = self._view.electorates(leader)
        voters = {server for each in electorates for server in (*each.voters, *each.outgoing)}
        progress = [(voter, leader.matches.get(voter)) for voter in sorted(voters - {leader.server})]
        matches = ", ".join(
            f"{voter.node_id} up to {match[0]} (record {match[1]})" if match else f"{voter.node_id} nothing"
            for voter, match in progress
        )
        return (
            f"acknowledged were: {matches}; its first entry of term {leader.term} is at {leader.first_own} or "
            f"later, and {' or '.join(map(shown, electorates))} must have it"
        )


@dataclass(slots=True)
class _Sequence:
    """The AppendEntries of one node on one connection. `rises` is False once their seqs show that they left
    out of order."""

    seq: int
    term: int
    commit: int
    record: int
    rises: bool = True


class Monotone:
    """W10. A leader's commit index never falls, and no follower matches more than the request held."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._sequences: dict[tuple[int, str], _Sequence] = {}

    def check(self, seen: Observed) -> Iterator[Violation]:
        if seen.sender.role != UNDER_TEST:
            return
        if seen.kind == "APPEND_ENTRIES_REQ":
            yield from self._commit(seen)
        elif seen.kind == "APPEND_ENTRIES_RES" and seen.message["success"]:
            yield from self._match(seen)

    def _commit(self, seen: Observed) -> Iterator[Violation]:
        seq, commit = seen.message["seq"], seen.message["leader_commit"]
        sequence = self._sequences.get((seen.connection, seen.sender.node))
        if sequence is None:
            self._sequences[seen.connection, seen.sender.node] = _Sequence(seq, seen.term, commit, seen.index)
            invariant.trim(self._sequences, invariant.SEQUENCES_MAX)
            return
        sequence.rises = sequence.rises and seq > sequence.seq
        sequence.seq = seq
        if seen.term != sequence.term:
            sequence.term, sequence.commit, sequence.record = seen.term, commit, seen.index
        elif commit >= sequence.commit:
            sequence.commit, sequence.record = commit, seen.index
        elif sequence.rises:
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
        """APPEND-7: compares the match index with the request that is answered."""
        if seen.asked is None:
            return
        request, match = seen.asked.message, seen.message["match_index"]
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
