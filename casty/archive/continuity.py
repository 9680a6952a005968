"""What a leader concludes from comparing the archive's newest chain with its log (ACTOR-126). Pure.

The clone of a volume has the same cluster id and directory ids as its original. Only its entries differ.

A *head* is the newest complete chain of one of the cluster's lineages in the current timeline. There is at most
one, unless Casty 0.5 has forked.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from casty.archive.chains import MAIN, Chain
from casty.archive.decisions import Verdict
from casty.archive.timelines import Listing, is_forked

type Verdicts = Mapping[Chain, Verdict]
"""The result of comparing each head with the log."""


def has_diverged(listing: Listing, cluster: str, verdicts: Verdicts, expected: Container[Chain]) -> bool:
    """Return whether a leader has found a conflict, which it must record.

    A head that cannot be compared is no conflict, or every long outage would need an operator. The exception is
    one that someone else began while this member was leading, because only a copy of the cluster can do that.

    Args:
        listing: The archive's contents.
        cluster: The leader's cluster id.
        verdicts: The verdicts on the cluster's heads.
        expected: The chains that existed when the leader's term began, and those that it has written since.
    """
    if is_forked(listing, cluster):
        return False
    return any(
        verdict is Verdict.DIFFERENT or (verdict is Verdict.UNKNOWN and head not in expected)
        for head, verdict in verdicts.items()
    )


def is_stopped_by_conflict(listing: Listing, cluster: str, verdicts: Verdicts) -> bool:
    """Return whether a recorded conflict stops a leader. Only one that continues the head may go on."""
    if is_forked(listing, cluster):
        return False
    return listing.has_conflict(listing.current) and Verdict.SAME not in verdicts.values()


def choose_lineage(listing: Listing, cluster: str, verdicts: Verdicts, previous: str | None) -> str | None:
    """Return the lineage in which a leader writes, or None if it must begin another fork.

    Only an archive that Casty 0.5 has already forked gets more forks.

    Args:
        listing: The archive's contents.
        cluster: The leader's cluster id.
        verdicts: The verdicts on the cluster's heads.
        previous: The lineage that this process last chose, if any.
    """
    if not is_forked(listing, cluster):
        return min(listing.lineages_of(cluster), default=MAIN)
    continued = [head for head, verdict in verdicts.items() if verdict is Verdict.SAME]
    if continued:
        return max(continued).lineage
    foreign = {head.lineage for head, verdict in verdicts.items() if verdict is Verdict.DIFFERENT}
    # A guess could put a copy's data into the lineage that an operator takes for production's.
    return None if previous in foreign else previous
