"""Decides which stored records a new application version must prove that it can decode (ACTOR-96).

That test is the *compatibility check*. This module also decides whether a leader may write before it has
passed, and when to retry after a failure. It does no I/O.

Every plan includes the indexed types, even if no fingerprint differs. A changed helper or environment variable
can make an index method return other entries than the stored ones. A unique index then admits duplicates.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from casty.replicated.leader.write_hold import WriteHold
from casty.replicated.upgrades.fingerprints import ChangedClasses, Fingerprints

SAMPLE_RECORDS = 1000
"""How many records of each actor type and kind a new leader samples if no other member is ready to lead."""

EDIT_SAMPLE_RECORDS: Final = 100
"""How many records of each actor type and kind to sample if they have an index, or only their file differs."""

RETRY_SECONDS_MIN: Final = 1.0
RETRY_SECONDS_MAX: Final = 30.0
RETRY_FACTOR: Final = 10
"""A member waits this many times as long as its last retry took, so retries use a tenth of its time at most."""


class Selection(NamedTuple):
    """Specifies which stored records a new application version decodes to prove that it can read its data."""

    changes: ChangedClasses | None
    """Selects only the records that these classes affect. None selects every record."""
    sample_size: int | None = None
    """Limits the selection to this many records of each actor type and kind. None is no limit."""


type Plan = list[Selection]

EVERYTHING: Final = Selection(changes=None)


def plan_without_peer(ours: Fingerprints, last_passed: Fingerprints | None) -> Plan:
    """Choose the stored records that a newly deployed leader must decode before it accepts writes.

    This applies if no other member is ready to lead. The whole application then waits, so only a sample is
    decoded. The exception is an index whose method was edited, which is checked in full: after one write with
    the new method, neither version would match all its entries.

    Args:
        ours: The fingerprints (hashes) of this version's classes.
        last_passed: The fingerprints of the last version that passed the compatibility check in this data
            directory, or None if they are unknown.
    """
    if last_passed is None:
        return [Selection(None, SAMPLE_RECORDS)]
    return _nonempty(
        Selection(ours.possible_changes_since(last_passed), SAMPLE_RECORDS),
        Selection(ours.index_edits_since(last_passed)),
    )


def plan_for_peer(ours: Fingerprints, theirs: Fingerprints | None) -> Plan:
    """Choose the stored records that a starting member decodes, to learn whether a peer can read more than it.

    `ours` and `theirs` are the hashes of this version's classes and of the peer's. The records of the classes
    that differ are chosen, or all records if `theirs` is None because the peer sends no comparable hashes.

    If only unrelated code in a class's source file has changed, which is frequent and rarely matters, a sample
    of that class's records is enough. The same goes for an indexed type that has not changed.
    """
    if theirs is None:
        return [EVERYTHING]
    if not ours.has_other_edits(theirs) and not ours.indexes:
        return _nonempty(Selection(ours.changes_since(theirs)))
    return _nonempty(
        Selection(ours.possible_changes_since(theirs), EDIT_SAMPLE_RECORDS),
        Selection(ours.without_files().changes_since(theirs.without_files())),
    )


def plan_for_indexes(ours: Fingerprints, others: Iterable[Fingerprints | None]) -> Plan:
    """Choose the actors whose index entries a member compares even with `accept_unreadable`.

    An index is compared in full unless all other versions are known to have the same method. The remaining
    indexes are sampled.

    Args:
        ours: The fingerprints (hashes) of this version's classes.
        others: The fingerprints of each version that may have written entries, or None where they are unknown.
    """
    in_full: set[str] = set()
    for theirs in others:
        in_full |= ours.types_with_other_indexes(theirs)
    sampled = ours.indexed_types() - in_full
    return _nonempty(
        Selection(ChangedClasses(actors=sampled, receivers=(), types=()), SAMPLE_RECORDS),
        Selection(ChangedClasses(actors=in_full, receivers=(), types=())),
    )


def plan_for_background(ours: Fingerprints, verified: Fingerprints | None) -> Plan:
    """Choose the stored records that a ready member decodes in the background, to report unreadable ones.

    Args:
        ours: The fingerprints (hashes) of this application version's classes.
        verified: The previous version's fingerprints, if it could read every record. Only the records of
            indexed types, and of classes that have changed since, are then chosen. If this is None, all are.
    """
    if verified is None:
        return [EVERYTHING]
    return _nonempty(Selection(ours.possible_changes_since(verified)))


def _nonempty(*selections: Selection) -> Plan:
    return [selection for selection in selections if selection.changes]


def write_hold(
    *, has_ready_voter: bool, is_only_member: bool, needs_sample: bool, sample_refusal: str
) -> WriteHold | None:
    """Decide whether a leader may write before it has verified that its version can read the stored data.

    Args:
        has_ready_voter: Whether another voter has passed that check. If so, writes wait for the few seconds
            until it takes over as leader (spec REQUEST-11).
        is_only_member: Whether the cluster has no other member. If so, writes wait for the whole check, which
            depends on no other node. The first write can then switch the store to a newer format.
        needs_sample: Whether this version has an index or is new to the data directory, and has yet to
            decode a sample of the records. If so, writes wait for that.
        sample_refusal: The error with which to refuse writes because the sample failed, or an empty string.

    Returns:
        None if the leader may write, and otherwise a `WriteHold` that makes writes wait or fail.
    """
    if has_ready_voter:
        return WriteHold()
    if is_only_member or needs_sample:
        return WriteHold(sample_refusal)
    return None


class RetrySchedule:
    """Decides when a member that could not decode some stored records tries them again.

    It retries soon after a write, which may be a repair, and otherwise backs off exponentially. A slow retry
    lengthens the wait, but a slow first attempt does not, because that one also had to find the records.
    """

    def __init__(self) -> None:
        self._is_first = True
        self._backoff = RETRY_SECONDS_MIN

    def next_delays(self, attempt_seconds: float) -> tuple[float, float]:
        """Return the shortest and longest wait before the next attempt, in seconds, and increase the backoff.

        The shortest applies if the store is written in the meantime. `attempt_seconds` is how long the last
        attempt took.
        """
        shortest = RETRY_SECONDS_MIN
        if not self._is_first:
            shortest = min(max(shortest, RETRY_FACTOR * attempt_seconds), RETRY_SECONDS_MAX)
        longest = max(shortest, self._backoff)
        self._is_first = False
        self._backoff = min(2 * self._backoff, RETRY_SECONDS_MAX)
        return shortest, longest
