"""The invariants W8 and W9: a server remembers what it acknowledged, both as a voter and in its own log."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from conformance.trace.invariants.attribution import UNDER_TEST, Observed
from conformance.trace.invariants.cluster_view import ClusterView, acknowledged
from conformance.trace.invariants.leader_term import Key, LeaderTerm, Position, runs_of
from conformance.trace.invariants.violation import SERVERS_MAX, Violation, trim


@dataclass(slots=True)
class _Promise:
    """The least that a server's log must hold, until a later leader may have changed it."""

    last: Position
    leader: LeaderTerm
    """The leader that sent the entries"""
    term: int
    """The server's term when it acknowledged"""
    boot: bytes
    record: int
    is_sure: bool
    """Whether the leader is under test; a scripted leader may invent its log"""
    is_literal: bool = True
    """Whether the log still holds the entry at `last`; if not, its end is at least as high as `last`"""


class Promises:
    """Keeps the furthest acknowledgement of each server that still binds it.

    A later leader may remove what an earlier one stored. So an AppendEntries with other entries, or a snapshot,
    of a later term reduces the promise as soon as it is recorded, whether or not it arrives.
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._kept: dict[Key, _Promise] = {}
        self._changed: dict[Key, int] = {}
        """The highest term of a request that may have changed a server's log"""
        self._boots: dict[Key, list[bytes]] = {}

    def check(self, seen: Observed) -> Iterator[Violation]:
        if seen.sender.server is None or seen.receiver.server is None:
            return
        boots = self._boots.setdefault(seen.sender.key, [])
        if trim(self._boots, SERVERS_MAX) | trim(self._kept, SERVERS_MAX) | trim(self._changed, SERVERS_MAX):
            self._view.attribution.complete = False  # some forgotten request may have changed a log
        if seen.sender.boot not in boots:
            boots.append(seen.sender.boot)
        if seen.sender.role == UNDER_TEST and self._view.attribution.complete:
            yield from self._compare(seen)
        match seen.kind:
            case "APPEND_ENTRIES_REQ" if seen.message["entries"]:
                self._may_change(seen)
            case "INSTALL_SNAPSHOT_REQ":
                self._may_change(seen)
            case "APPEND_ENTRIES_RES" | "INSTALL_SNAPSHOT_RES":
                self._promise(seen)
            case _:
                pass

    # ------------------------------------------------------------------------------------ what is promised

    def _promise(self, seen: Observed) -> None:
        leader, index = self._view.leader, acknowledged(seen)
        if leader is None or index is None or seen.asked is None or leader.is_unreliable:
            return
        if seen.kind == "APPEND_ENTRIES_RES" and index > _end(seen.asked):
            return
        key, asked = seen.sender.key, seen.asked
        if self._changed.get(key, 0) > leader.term or not (
            asked.is_under_test or self._is_compared(seen, leader, index)
        ):
            return
        last = leader.position(index)
        kept = self._kept.get(key)
        if kept is None or last >= kept.last or kept.leader.is_unreliable:
            term, boot = seen.message["term"], seen.sender.boot
            self._kept[key] = _Promise(last, leader, term, boot, seen.index, asked.is_under_test)

    def _is_compared(self, seen: Observed, leader: LeaderTerm, index: int) -> bool:
        """Whether the server had to compare its own entry at `index` with the request of a scripted leader.

        It does not if it may know the entry as committed, because its snapshot may hold it then.
        """
        assert seen.asked is not None
        if index <= self._view.known_by(seen.sender.key).without(seen.asked.index):
            return False
        if seen.kind == "APPEND_ENTRIES_RES" and index < seen.asked.message["prev_log_index"]:
            return False
        return leader.terms.run_at(index) is not None

    def _may_change(self, seen: Observed) -> None:
        key = seen.receiver.key
        self._changed[key] = max(seen.term, self._changed.get(key, 0))
        kept = self._kept.get(key)
        if kept is None or seen.term < kept.leader.term:
            return
        if kept.leader.is_unreliable or (not kept.is_sure and _first(seen) <= kept.last.index):
            del self._kept[key]
        elif seen.kind == "APPEND_ENTRIES_REQ":
            self._may_truncate(key, kept, seen)
        else:
            self._may_replace(key, kept, seen)

    def _may_truncate(self, key: Key, kept: _Promise, seen: Observed) -> None:
        """Reduces the promise to the entries before the first that differs, or may differ (APPEND-3)."""
        request, limit = seen.message, kept.last.index
        own = kept.leader is self._view.leader and seen.is_under_test
        prev = request["prev_log_index"]
        for run in runs_of((prev, request["prev_log_term"]), request["entries"], seen.index):
            if own or run.high <= prev:
                continue
            stands = kept.leader.terms.run_at(max(run.low, prev + 1))
            if stands is None or stands.term != run.term:
                limit = min(limit, max(run.low, prev + 1) - 1)
            elif stands.high < run.high:
                limit = min(limit, stands.high)
        if limit < kept.last.index:
            if not kept.is_literal or limit <= 0:
                del self._kept[key]
            else:
                kept.last = kept.leader.position(limit)

    def _may_replace(self, key: Key, kept: _Promise, seen: Observed) -> None:
        """A snapshot replaces the whole log if the server lacks its last entry (SNAP-6)."""
        index, term = seen.message["last_included_index"], seen.message["last_included_term"]
        if index <= kept.last.index:
            stands = kept.leader.terms.run_at(index)
            if not kept.is_literal or stands is None or stands.term != term:
                del self._kept[key]
        elif Position(term, index) < kept.last:
            del self._kept[key]
        elif kept.leader is not self._view.leader:
            kept.is_literal = False

    # ------------------------------------------------------------------------------------ what a server sends

    def _compare(self, seen: Observed) -> Iterator[Violation]:
        kept = self._kept.get(seen.sender.key)
        if kept is None or kept.leader.is_unreliable:
            return
        message = seen.message
        match seen.kind:
            case "VOTE_RESPONSE" if message["vote_granted"]:
                yield from self._granted(seen, kept)
            case "VOTE_REQUEST" | "PRE_VOTE_REQUEST":
                last = Position(message["last_log_term"], message["last_log_index"])
                if last < kept.last and (kept.term < seen.term or self._is_earlier_boot(kept, seen)):
                    yield self._contradicts(seen, kept, f"that its log ends at {last}", (seen.index,))
            case "APPEND_ENTRIES_RES" if not message["success"] and message.get("conflict_index") is not None:
                yield from self._refused(seen, kept)
            case _:
                pass

    def _granted(self, seen: Observed, kept: _Promise) -> Iterator[Violation]:
        """W8: a vote for a log that ends before what the voter acknowledged may lose committed entries."""
        asked = seen.asked
        if asked is None or asked.term != seen.message["request_term"]:
            return
        if kept.term >= asked.term and kept.record >= asked.index:
            return
        last = Position(asked.message["last_log_term"], asked.message["last_log_index"])
        if last >= kept.last:
            return
        text = (
            f"{seen.sender.node} acknowledged to {kept.leader.name}, leader of term {kept.leader.term}, "
            "that its "
            f"log reaches {kept.last} (record {kept.record}), then granted its vote in term {asked.term} "
            "(record "
            f"{seen.index}) to {seen.receiver.node}, whose log ends at {last} (record {asked.index})"
        )
        records = (kept.record, seen.index, asked.index)
        yield Violation("W8", ("VOTE-3",), seen.sender.node, seen.time, records, text)

    def _refused(self, seen: Observed, kept: _Promise) -> Iterator[Violation]:
        """W9: a refusal's hints show where the log ends, or the term of the entry before the new ones."""
        asked, message = seen.asked, seen.message
        if asked is None or not kept.is_literal or asked.term != message["request_term"]:
            return
        if kept.term >= seen.term and kept.record >= asked.index:
            return
        prev, there = asked.message["prev_log_index"], message.get("conflict_term")
        records = (asked.index, seen.index)
        if there is None:
            last = message["conflict_index"] - 1
            if last < kept.last.index:
                yield self._contradicts(
                    seen, kept, f"to the request of record {asked.index} that its log ends at {last}", records
                )
        elif prev == kept.last.index or (kept.is_sure and prev < kept.last.index):
            stands = kept.leader.terms.run_at(prev)
            if stands is not None and stands.term != there:
                answer = f"to the request of record {asked.index} that its entry {prev} is of term {there}"
                yield self._contradicts(seen, kept, f"{answer}, not {stands.term}", records)

    def _is_earlier_boot(self, kept: _Promise, seen: Observed) -> bool:
        boots = self._boots[seen.sender.key]
        return kept.boot in boots and boots.index(kept.boot) < boots.index(seen.sender.boot)

    def _contradicts(self, seen: Observed, kept: _Promise, what: str, records: tuple[int, ...]) -> Violation:
        restarted = ", after a restart," if self._is_earlier_boot(kept, seen) else ""
        text = (
            f"{seen.sender.node} acknowledged to {kept.leader.name}, leader of term {kept.leader.term}, "
            "that its "
            f"log reaches {kept.last} (record {kept.record}), then said{restarted} {what} "
            f"(record {seen.index}), though no later request could have removed that"
        )
        rules = ("PERSIST-1", "APPEND-3")
        return Violation("W9", rules, seen.sender.node, seen.time, (kept.record, *records), text)


def _first(seen: Observed) -> int:
    """The first index that a leader's request may change."""
    if seen.kind == "INSTALL_SNAPSHOT_REQ":
        return 0
    first: int = seen.message["prev_log_index"] + 1
    return first


def _end(asked: Observed) -> int:
    end: int = asked.message["prev_log_index"] + len(asked.message["entries"])
    return end
