"""Decides whether a clone of this cluster has written to its archive (ACTOR-126). Does no I/O.

A cluster that runs on cloned disks has the same ids as the original, and only its log entries differ. The
leader therefore compares its log with the end of the *head*: the cluster's newest complete backup and the log
archived after it. Backups from before the archive last changed owners do not count.
"""

from collections.abc import Container, Mapping

from casty.archive.chains import Chain
from casty.archive.decisions import Verdict
from casty.archive.timelines import Listing

type Verdicts = Mapping[Chain, Verdict]
"""Whether each of a cluster's newest backups, with the log archived after it, matches the leader's log."""


def has_diverged(verdicts: Verdicts, expected: Container[Chain]) -> bool:
    """Return whether a comparison with the leader's log shows that a copy of its cluster writes to the archive.

    It does if the archived entries differ. If they can no longer be compared, only a backup that is not in
    `expected` proves it, or else every long outage would need an operator.

    Args:
        verdicts: Whether the cluster's newest complete backup and the log after it match the leader's log.
        expected: The backups that existed when the leader's term began, and those that it has written since.
    """
    return any(
        verdict is Verdict.DIFFERENT or (verdict is Verdict.UNKNOWN and head not in expected)
        for head, verdict in verdicts.items()
    )


def is_stopped_by_conflict(listing: Listing, verdicts: Verdicts) -> bool:
    """Return whether a leader must stop archiving, because a copy of its cluster is known to write there too.

    A leader may continue if `verdicts` says that its log matches the newest archived one.
    """
    return listing.has_conflict(listing.current) and Verdict.SAME not in verdicts.values()
