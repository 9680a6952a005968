"""The invariants W4, W5 and W7: one log in a cluster, and leaders that only append and have all committed
entries."""

from __future__ import annotations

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
"""Entries remembered, about 60 MB. For older entries only the terms are kept."""


class _SentEntry(NamedTuple):
    digest: bytes
    previous: int | None
    """The term of the entry before"""
    record: int
    leader: LeaderTerm


class SameEntries:
    """W4 and W5. In one cluster, an index and a term name one entry with one entry before it. In one leader's
    term, the index alone does.

    If a member is scripted or was tampered with, only messages of one leader in one term are compared."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._sent: dict[tuple[object, int, int], _SentEntry] = {}

    def check(self, seen: Observed) -> Iterator[Violation]:
        leader = self._view.leader
        if leader is None or seen.kind != "APPEND_ENTRIES_REQ" or not seen.is_under_test:
            return
        cluster = self._view.cluster_of(seen.sender)
        scope: object = cluster if self._view.is_honest(cluster) else leader
        request = seen.message
        index, before = request["prev_log_index"], request["prev_log_term"]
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
    """A digest of the entry's meaning: its bytes, or the decoded member list of entry 1."""
    data = entry.data
    if entry.kind == "members":
        try:
            data = repr(decode_configuration(data)).encode()
        except PayloadError:
            pass
    return blake2b(entry.kind.encode() + b"\0" + data, digest_size=16).digest()


class AppendOnly:
    """W5. A leader never changes the terms in its log while its term lasts."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view

    def check(self, seen: Observed) -> Iterator[Violation]:
        found, leader = self._view.contradiction, self._view.leader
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
    """W7. Every leader of a later term has all entries that an earlier leader announced as committed."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view

    def check(self, seen: Observed) -> Iterator[Violation]:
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
    """Reports the first entry that the earlier leader announced and the later one lacks."""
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
    """An index in this range at which the leader has another term: index, term, record."""
    for run in later.terms:
        index = max(low, run.low)
        if run.term != term and index <= min(high, run.high):
            return index, run.term, run.record_of(index)
    return None


def reported_conflict(view: ClusterView, index: int, record: Sent, party: Party | None) -> Iterator[Violation]:
    """W7. A follower reports that its leader contradicts a committed entry. One of the two has broken a rule.

    TWO_LEADERS is no such proof, because a server without a log may hear two clusters (MEMBERS-14).
    """
    if record.frame.type != ERROR or party is None or party.server is None:
        return
    cluster = view.cluster_of(party)
    if cluster is None or not view.is_honest(cluster) or record.target in view.attribution.scripted:
        return
    with suppress(PayloadError):  # W12 reports it
        if (said := decode(record.frame))["code"] == "COMMITTED_CONFLICT":
            text = (
                f"{party.node} sent COMMITTED_CONFLICT to {record.target} (record {index}): {said['text']:.200}"
            )
            yield Violation("W7", ("VOTE-3", "COMMIT-1"), record.target, record.time, (index,), text)
