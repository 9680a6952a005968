"""Checks a trace against the invariants W1 to W12.

| | what never happens | rules |
|---|---|---|
| W1 | two leaders in one term of a cluster, or a leader that was not elected | VOTE-6, FORM-3 |
| W2 | two votes of one server in one term, or a vote to form a cluster without the voter | VOTE-2, FORM-4 |
| W3 | a server that sends a lower term than it sent before | TERM-4, PERSIST-1 |
| W4 | two different entries, or two different earlier logs, for one index and term | APPEND-2, APPEND-3 |
| W5 | a leader that changes its own log | LEADER-3 |
| W6 | a commit index that no majority has acknowledged | COMMIT-1 |
| W7 | a leader without an earlier term's committed entry, or a COMMITTED_CONFLICT | VOTE-3, COMMIT-1 |
| W8 | a vote for a log that ends before what the voter acknowledged | VOTE-3 |
| W9 | an acknowledged entry that is gone, though no later leader removed it | PERSIST-1, APPEND-3 |
| W10 | a commit index that falls, or a match index beyond the request | COMMIT-10, APPEND-7 |
| W11 | two different states, or two terms, at one index | COMMIT-3, SNAP-9 |
| W12 | a frame that breaks its schema | the schema's |

The checker has no false positives. It relies only on what senders wrote and on orderings that are certain (see
`attribution`), and assumes nothing about frames that are missing. An invariant is therefore switched off where
its evidence would be unreliable:

| invariant | reports nothing if |
|---|---|
| W1 (elected), W6, W8, W9 | the trace is incomplete |
| W1 (two leaders), W4, W7, W11 | a member is scripted or its disk was tampered with |
| all but W12 | the connection has no hello |

The checker reads these marks of the suite: `scripted` (the suite plays this node; comes before its first
frame), `tampered` (the suite changed this node's data directory, so its earlier promises are void) and `digest`
(see W11). In the detail of a frame, `malformed` means that the frame breaks its schema on purpose. In the
detail of any frame, `scripted` means that the suite sent it.

Some violations break only Casty's protocol, and not Raft. `Violation.deviation` identifies them.

The mark `rewinding` announces that the suite will kill a node and restore its disk to a state that it had at or
after the mark. The Raft messages that this process sends after the mark therefore count as never sent. Its
earlier promises, and those of its next process, still bind the node.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, Literal, NamedTuple

from conformance.trace.invariants.attribution import Attribution
from conformance.trace.invariants.cluster_view import ClusterView
from conformance.trace.invariants.commits import JustifiedCommit, Monotone
from conformance.trace.invariants.contents import Frames, SameStates
from conformance.trace.invariants.elections import OneLeader, OneVote, RisingTerm
from conformance.trace.invariants.logs import AppendOnly, Completeness, SameEntries, reported_conflict
from conformance.trace.invariants.promises import Promises
from conformance.trace.invariants.violation import Violation
from conformance.trace.record import Marked, Raw, Record, Sent

__all__ = ["INVARIANTS", "Checker", "Skipped", "Violation", "check"]

INVARIANTS: Final = {
    id: (text, rules.split(", "))
    for id, text, rules in re.findall(r"^\| (W\d+) \| (.+) \| (.+) \|$", __doc__ or "", re.MULTILINE)
}
"""A description of the forbidden behavior and its rule ids, by invariant id. Parsed from the module's
docstring.
"""
EACH_MAX = 5
"""The maximum number of violations kept per invariant, node and rule. Later ones usually follow
from the first.
"""


class Skipped(NamedTuple):
    """Invariants that the checker switched off for some or all of a trace, and the reason."""

    reason: Literal["incomplete", "scripted", "no_hello"]
    invariants: tuple[str, ...]
    partly: tuple[str, ...] = ()
    """The invariants that consist of several checks, of which only some were switched off."""


class Checker:
    """An incremental checker of the invariants W1 to W12 that uses bounded memory.

    Pass each record to `feed`, and read the results from `violations`.

    Args:
        complete: Whether the trace has every frame since the nodes' data directories were created.
    """

    def __init__(self, *, complete: bool = True) -> None:
        self.violations: list[Violation] = []
        self.left_out_by_invariant: Counter[str] = Counter()
        self._index = -1
        self._attribution = Attribution(complete=complete)
        self._view = ClusterView(self._attribution)
        self._frames = Frames(self._attribution)
        self._states = SameStates(self._view)
        self._counts: Counter[object] = Counter()
        self._invariants = (
            OneLeader(self._view),
            OneVote(self._view),
            RisingTerm(),
            SameEntries(self._view),
            AppendOnly(self._view),
            JustifiedCommit(self._view),
            Completeness(self._view),
            Promises(self._view),
            Monotone(self._view),
            self._states,
        )

    @property
    def left_out(self) -> int:
        """The number of violations that were discarded because `EACH_MAX` similar ones had been kept."""
        return self.left_out_by_invariant.total()

    @property
    def skipped(self) -> list[Skipped]:
        """The invariants whose violations may have gone unnoticed so far, grouped by reason."""
        skipped: list[Skipped] = []
        if not self._attribution.complete:
            skipped.append(Skipped("incomplete", ("W6", "W8", "W9"), partly=("W1",)))
        if self._attribution.scripted or self._attribution.tampered:
            skipped.append(Skipped("scripted", ("W7", "W11"), partly=("W1", "W4")))
        if self._attribution.lacks_hello:
            skipped.append(Skipped("no_hello", tuple(id for id in INVARIANTS if id != "W12")))
        return skipped

    def feed(self, record: Record) -> None:
        """Check the next record of the trace, and add any violations to `violations`.

        Raises:
            ValueError: The record is a malformed `digest` mark.
        """
        self._index += 1
        for violation in self._check(record):
            kind = (
                violation.invariant,
                violation.node,
                violation.rules,
                violation.deviation,
                violation.relies_on_timing,
            )
            self._counts[kind] += 1
            if self._counts[kind] <= EACH_MAX:
                self.violations.append(violation)
            else:
                self.left_out_by_invariant[violation.invariant] += 1

    def _check(self, record: Record) -> Iterator[Violation]:
        seen = self._attribution.read(self._index, record)
        match record:
            case Sent():
                yield from self._frames.check_frame(self._index, record, self._attribution.party(record))
                yield from reported_conflict(self._view, self._index, record, self._attribution.party(record))
            case Raw():
                yield from self._frames.check_bytes(self._index, record, self._attribution.party(record))
            case Marked(event="digest"):
                yield from self._states.compare_digest(self._index, record)
            case _:
                pass
        if seen is None:
            return
        self._view.learn(seen)
        for invariant in self._invariants:
            yield from invariant.check(seen)


def check(records: Iterable[Record], *, complete: bool = True) -> list[Violation]:
    """Check a whole trace against the invariants W1 to W12, and return the violations in order of detection.

    Args:
        records: The records in the order in which a single observer saw them.
        complete: Whether the trace has every frame since the nodes' data directories were created. Pass False
            for a capture that began later, so that a missing frame is not taken as evidence.
    """
    checker = Checker(complete=complete)
    for record in records:
        checker.feed(record)
    return checker.violations
