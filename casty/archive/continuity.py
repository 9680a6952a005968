"""Decides whether a clone of this cluster has written to its archive (ACTOR-126). Does no I/O.

A cluster that runs on cloned disks has the same ids as the original, and only its log entries differ. The
leader therefore compares its log with the end of the *head*: the cluster's newest complete backup and the log
archived after it. Backups from before the archive last changed owners do not count.

There are several heads only if Casty 0.5 has archived diverged copies of the cluster side by side, each under
its own label (*lineage*).
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from casty.archive.chains import MAIN, Chain
from casty.archive.decisions import Verdict
from casty.archive.timelines import Listing, is_forked

type Verdicts = Mapping[Chain, Verdict]
"""Whether each of a cluster's newest backups, with the log archived after it, matches the leader's log."""


def has_diverged(listing: Listing, cluster: str, verdicts: Verdicts, expected: Container[Chain]) -> bool:
    """Return whether a comparison with the leader's log shows that a copy of `cluster` writes to the archive.

    It does if the archived entries differ. If they can no longer be compared, only a backup that is not in
    `expected` proves it, or else every long outage would need an operator. The result is always false if Casty
    0.5 has already archived several copies side by side.

    Args:
        listing: The archive's contents.
        cluster: The cluster id, in hexadecimal.
        verdicts: Whether the cluster's newest complete backup and the log after it match the leader's log.
        expected: The backups that existed when the leader's term began, and those that it has written since.
    """
    if is_forked(listing, cluster):
        return False
    return any(
        verdict is Verdict.DIFFERENT or (verdict is Verdict.UNKNOWN and head not in expected)
        for head, verdict in verdicts.items()
    )


def is_stopped_by_conflict(listing: Listing, cluster: str, verdicts: Verdicts) -> bool:
    """Return whether a leader must stop archiving, because a copy of its cluster is known to write there too.

    A leader may continue if `verdicts` says that its log matches the newest archived one, or if Casty 0.5 has
    already archived several copies side by side.
    """
    if is_forked(listing, cluster):
        return False
    return listing.has_conflict(listing.current) and Verdict.SAME not in verdicts.values()


def choose_lineage(listing: Listing, cluster: str, verdicts: Verdicts, previous: str | None) -> str | None:
    """Return the label (lineage) to put in the names of a leader's backups, or None if it needs a new one.

    The label tells diverged copies of one cluster apart. It is `main`, unless Casty 0.5 has archived several
    such copies side by side.

    `verdicts` says whether the newest complete chain of each lineage matches the leader's log, and `previous`
    is the lineage that this process last chose, if any.
    """
    if not is_forked(listing, cluster):
        return min(listing.lineages_of(cluster), default=MAIN)
    continued = [head for head, verdict in verdicts.items() if verdict is Verdict.SAME]
    if continued:
        return max(continued).lineage
    foreign = {head.lineage for head, verdict in verdicts.items() if verdict is Verdict.DIFFERENT}
    # A guess could put a copy's data into the lineage that an operator takes for production's.
    return None if previous in foreign else previous
