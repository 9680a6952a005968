"""Checks W4, W5 and W7: logs match, leaders only append, and leaders have all committed entries."""

from collections.abc import Iterator
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

from conformance._protocol import ERROR
from conformance.trace.invariants.attribution import Observed, Party
from conformance.trace.invariants.cluster_view import ClusterView
from conformance.trace.invariants.leader_term import LeaderTerm
from conformance.trace.invariants.violation import Violation, trim
from conformance.trace.record import Sent
from conformance.wire.message import Entry, PayloadError, decode, decode_configuration

ENTRIES_MAX = 200_000
"""The maximum number of entry digests to remember, about 60 MB. Only the terms of older entries are kept."""


class _SentEntry(NamedTuple):
    digest: bytes
    previous: int | None
    """The term of the preceding log entry."""
    record: int
    leader: LeaderTerm


class SameEntries:
    """Invariants W4 and W5: entries with the same index and term have the same content and preceding term.

    A mismatch between two leaders breaks W4, and one within a leader's own messages breaks W5. If the suite
    plays
    a member or has tampered with a disk, only W5 is checked.
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._sent: dict[tuple[object, int, int], _SentEntry] = {}

    def check(self, seen: Observed) -> Iterator[Violation]:
        """Yield a violation for each entry that differs from an earlier one with its index and term."""
        leader = self._view.leader
        if leader is None or seen.kind != "APPEND_ENTRIES_REQ" or not seen.is_under_test:
            return
        cluster = self._view.cluster_of(seen.sender)
        scope: object = cluster if self._view.is_honest(cluster) else leader
        request = seen.message
        index = request["prev_log_index"]
        before = request["prev_log_term"]
        for entry in request["entries"]:
            index += 1
            new = _SentEntry(_digest(entry), before, seen.index, leader)
            first = self._sent.setdefault((scope, index, entry.term), new)
            if first is not new:
                yield from self._compare(seen, index, entry.term, first, new)
            before = entry.term
        trim(self._sent, ENTRIES_MAX)

    def _compare(
        self, seen: Observed, index: int, term: int, first: _SentEntry, new: _SentEntry
    ) -> Iterator[Violation]:
        if first.digest == new.digest and first.previous == new.previous:
            return
        own = first.leader is new.leader
        what = f"entry {index} of term {term}"
        if first.digest != new.digest:
            text = (
                f"{first.leader.name} sent {what} (record {first.record}), and {seen.sender.node} another one"
            )
        else:
            text = (
                f"{first.leader.name} sent {what} after one of term {first.previous} (record {first.record}), "
            )
            text += f"and {seen.sender.node} after one of term {new.previous}"
        text += f" (record {seen.index})"
        rules = ("LEADER-3",) if own else ("APPEND-2", "APPEND-3")
        records = (first.record, seen.index)
        yield Violation("W5" if own else "W4", rules, seen.sender.node, seen.time, records, text)


def _digest(entry: Entry) -> bytes:
    """Hash an entry's kind and data. A configuration is decoded first, so that its encoding does not matter."""
    data = entry.data
    if entry.kind == "members":
        try:
            data = repr(decode_configuration(data)).encode()
        except PayloadError:
            pass
    return blake2b(entry.kind.encode() + b"\0" + data, digest_size=16).digest()


class AppendOnly:
    """Invariant W5: a leader never changes the term of an entry in its own log."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view

    def check(self, seen: Observed) -> Iterator[Violation]:
        """Yield a violation if the message contradicts what its leader revealed about its log earlier."""
        found = self._view.contradiction
        leader = self._view.leader
        if found is None or leader is None or not seen.is_under_test:
            return
        index, new, old = found
        if old.low == old.high:
            where = f"entry {old.low} was of term {old.term}"
        else:
            where = f"entries {old.low} to {old.high} were of term {old.term}"
        text = (
            f"{leader.name}, leader of term {leader.term}, said that {where} "
            f"(record {old.low_record} and record {old.high_record}), "
            f"then that entry {index} is of term {new.term} (record {seen.index})"
        )
        records = (old.low_record, old.high_record, seen.index)
        yield Violation("W5", ("LEADER-3",), leader.name, seen.time, records, text)


class Completeness:
    """Invariant W7: a leader has every entry that the leader of an earlier term announced as committed."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view

    def check(self, seen: Observed) -> Iterator[Violation]:
        """Yield a violation if the message shows that a leader lacks an earlier committed entry."""
        leader = self._view.leader
        if leader is None or not self._view.is_new or not seen.is_under_test:
            return
        cluster = self._view.cluster_of_leader(leader)
        if cluster is None or not self._view.is_honest(cluster) or leader.is_unreliable:
            return
        for other in self._view.leader_terms:
            if other.led_record is None or other.is_unreliable or other.term == leader.term:
                continue
            earlier, later = (other, leader) if other.term < leader.term else (leader, other)
            if earlier.commit and self._view.cluster_of_leader(other) == cluster:
                yield from _compare(seen, earlier, later)


def _compare(seen: Observed, earlier: LeaderTerm, later: LeaderTerm) -> Iterator[Violation]:
    """Yield a violation if the leader `later` lacks an entry that `earlier` announced as committed."""
    assert later.led_record is not None
    announced = (
        f"{earlier.name}, leader of term {earlier.term}, announced commit index {earlier.commit} "
        f"(record {earlier.commit_record})"
    )
    if later.last is not None and later.last.index < earlier.commit:
        text = (
            f"{announced}; the log of {later.name}, who leads term {later.term} (record {later.led_record}), "
            f"ended at {later.last.index} when it was elected (record {later.asked_record})"
        )
        records = (earlier.commit_record, later.asked_record, later.led_record)
        yield Violation("W7", ("VOTE-3", "COMMIT-1"), later.name, seen.time, records, text)
        return
    for run in earlier.terms:
        if run.low > earlier.commit:
            return
        other = _differing(run.low, min(run.high, earlier.commit), run.term, later)
        if other is None:
            continue
        index, term, record = other
        text = (
            f"{announced} and entry {index} of term {run.term} (record {run.record_of(index)}); {later.name}, "
            f"leader of term {later.term}, has one of term {term} there (record {record})"
        )
        records = (earlier.commit_record, run.record_of(index), record)
        yield Violation("W7", ("VOTE-3", "COMMIT-1"), later.name, seen.time, records, text)
        return


def _differing(low: int, high: int, term: int, later: LeaderTerm) -> tuple[int, int, int] | None:
    """Find an entry from index `low` to `high` in the log of `later` whose term is not `term`.

    Returns:
        The entry's index, its term and the index of the trace record that shows it, or None if there is none.
    """
    for run in later.terms:
        index = max(low, run.low)
        if run.term != term and index <= min(high, run.high):
            return index, run.term, run.record_of(index)
    return None


def reported_conflict(view: ClusterView, index: int, record: Sent, party: Party | None) -> Iterator[Violation]:
    """Yield a W7 violation if the frame is a follower's COMMITTED_CONFLICT error.

    That error means that the leader contradicted a committed entry, so one of the two nodes has broken a rule.
    TWO_LEADERS proves nothing, because a server without a log may hear from two clusters (MEMBERS-14).
    """
    if record.frame.type != ERROR or party is None or party.server is None:
        return
    cluster = view.cluster_of(party)
    if cluster is None or not view.is_honest(cluster) or record.target in view.attribution.scripted:
        return
    with suppress(PayloadError):  # W12 reports it
        if (error := decode(record.frame))["code"] == "COMMITTED_CONFLICT":
            reason = error["text"]
            text = f"{party.node} sent COMMITTED_CONFLICT to {record.target} (record {index}): {reason:.200}"
            yield Violation("W7", ("VOTE-3", "COMMIT-1"), record.target, record.time, (index,), text)
