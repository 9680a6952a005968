"""Decides which cluster owns an archive, and which may write to it (ACTOR-126). Does no I/O.

A *timeline* is the period in which one cluster owns the archive. Timeline 0 belongs to the first cluster that
stores data, and an operator begins the next one by handing the archive to another cluster. A backup is assigned
to a timeline by the time in its name. Times are Unix milliseconds, and ids are in hexadecimal.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from casty.archive.chains import MAIN, Chain
from casty.raft.types import Index

_OWNER_ID: Final = re.compile(r"([0-9a-f]{32})(?:-([0-9a-f]{1,64})-([0-9a-f]{1,32}))?")


class OwnerId(NamedTuple):
    """Identifies a cluster, and optionally one member's data directory. `casty backup take-over` takes it."""

    cluster: str
    """The cluster id."""
    storage: str = ""
    """The member's storage id, which a copy of its data directory shares."""
    directory: str = ""
    """The member's directory id, which a copy of its data directory rarely shares."""

    @classmethod
    def parse(cls, text: str) -> OwnerId:
        """Parse `CLUSTER` or `CLUSTER-STORAGE-DIRECTORY`. Raise ValueError if `text` is neither."""
        match = _OWNER_ID.fullmatch(text)
        if match is None:
            raise ValueError(f"{text!r} is not an owner's id; copy it from the node's log or `casty status`")
        return cls(*match.groups(""))

    def __str__(self) -> str:
        return "-".join(field for field in self if field)


class RestorePoint(NamedTuple):
    """The backup chain and the log index from which the archive's new owner was restored."""

    chain: str
    """The name of the chain."""
    last_index: Index
    """The last entry that the restore included."""


class Timeline(NamedTuple):
    """The period in which one cluster owns an archive. Each take-over by an operator begins a new one."""

    number: int
    owner: OwnerId | None = None
    """None in timeline 0, which has no record, and if the record is damaged."""
    start_time: int = 0
    """Later than every chain that existed at the take-over, and not later than any chain of this timeline."""
    restored_from: RestorePoint | None = None
    """Where `casty restore` got the owner's data, or None. Restores use it until the owner has a backup."""
    damage: str | None = None
    """Why the record cannot be read. Its start is then unknown, so it includes its predecessor's chains."""

    @property
    def checks_directories(self) -> bool:
        """Whether, under this owner, a member on a copied data directory is forbidden to write to the archive.

        This is true unless the operator ran `casty backup take-over` with only a cluster id.
        """
        return self.owner is None or bool(self.owner.storage) or self.restored_from is not None


class History(NamedTuple):
    """Identifies whose log a backup holds: a cluster id, and a label that tells copies of the cluster apart.

    The label (lineage) is `main`, unless an archive of format 1 holds diverged copies side by side.
    """

    cluster: str
    lineage: str


@dataclass(frozen=True)
class Listing:
    """The contents of an archive at one moment: its backup chains, and its past and present owners."""

    chains: tuple[Chain, ...]
    """All chains, complete or not, oldest first."""
    timelines: tuple[Timeline, ...]
    """Oldest first, beginning with timeline 0. Those that ended before the oldest chain may be left out."""
    stored: Mapping[int, frozenset[History]]
    """The histories that have a backup or a log segment, by timeline number. A start marker does not count."""
    conflicts: frozenset[int]
    """The numbers of the timelines in which a leader has recorded a conflict."""
    outlived: frozenset[int]
    """The numbers of the timelines whose owner was still running after it had been replaced."""
    record_folders: Mapping[str, int]
    """The timeline number of each folder of records, by name, including those left out of `timelines`."""

    @property
    def current(self) -> Timeline:
        """The timeline of the cluster that owns the archive now."""
        return self.timelines[-1]

    @property
    def is_empty(self) -> bool:
        """Whether no cluster has stored data in the archive or taken it over."""
        return self.current.number == 0 and not self.stored

    def timeline_of(self, chain: Chain) -> Timeline:
        """Return the timeline, or period of ownership, in which a backup chain was begun."""
        return next(timeline for timeline in reversed(self.timelines) if timeline.start_time <= chain.time)

    def chains_of(self, timeline: Timeline) -> list[Chain]:
        """Return the backup chains that were begun under one owner, complete or not, oldest first."""
        return [chain for chain in self.chains if self.timeline_of(chain) == timeline]

    def histories_of(self, timeline: Timeline) -> frozenset[History]:
        """Return the clusters that archived data in one period of ownership, counting labeled copies too.

        The recorded owner is included even before it has a backup. There are several only if they shared an
        archive of format 1, or a backup was begun while the owner was changing.
        """
        stored = self.stored.get(timeline.number, frozenset())
        if timeline.owner is None:
            return stored
        return stored | {History(timeline.owner.cluster, MAIN)}

    def lineages_of(self, cluster: str) -> set[str]:
        """Return the labels (lineages) in the names of a cluster's backups since the last change of owner.

        The usual label is `main`. There are several only if an archive of format 1 has diverged copies of the
        cluster, and none if the cluster has no data here and is not the recorded owner.
        """
        return {history.lineage for history in self.histories_of(self.current) if history.cluster == cluster}

    def has_conflict(self, timeline: Timeline) -> bool:
        """Return whether a cluster and a copy of it are known to have both written during `timeline`."""
        return timeline.number in self.conflicts

    def is_outlived(self, timeline: Timeline) -> bool:
        """Return whether the archive's owner during `timeline` was seen running after it had been replaced."""
        return timeline.number in self.outlived

    def is_ambiguous(self, timeline: Timeline) -> bool:
        """Return whether `timeline` may mix the backups of several clusters, or of copies of one.

        A restore from such a timeline needs `--chain`, and its backups do not expire.
        """
        has_several_histories = len(self.histories_of(timeline)) > 1
        return has_several_histories or self.has_conflict(timeline) or timeline.damage is not None


def may_write(listing: Listing, cluster: str) -> bool:
    """Return whether a cluster may write to an archive. If an owner is recorded, only that cluster may.

    Otherwise, any cluster may if the archive is empty, or if it already has data there. An archive of
    format 1 may have several writers, and the backups of the one that matters must not stop.
    """
    owner = listing.current.owner
    if owner is not None:
        return cluster == owner.cluster
    return listing.is_empty or bool(listing.lineages_of(cluster))


def is_forked(listing: Listing, cluster: str) -> bool:
    """Return whether the archive holds diverged copies of `cluster` side by side, as format 1 can.

    Only backups since the last change of owner count. None of the copies may write until an operator chooses
    one.
    """
    return len(listing.lineages_of(cluster)) > 1


def outlived_timeline(listing: Listing, cluster: str) -> Timeline | None:
    """Return the last past period of ownership in which `cluster` began a backup, for `mark_outlived`.

    That mark records that the cluster kept running after another became the archive's owner. Return None if
    there is no such period, or it is marked already.
    """
    for chain in reversed(listing.chains):
        timeline = listing.timeline_of(chain)
        if chain.cluster == cluster and timeline != listing.current:
            return None if listing.is_outlived(timeline) else timeline
    return None
