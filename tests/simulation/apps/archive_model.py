"""A model of the backup archive, against which each write and deletion in the simulated bucket is checked.

A chain is a full backup and the log segments that follow it. The owner is the one cluster that may write to the
archive. The model knows the owner from the operator's actions, and not from the records in the bucket.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from casty import DistributedActorSystem, UnusableStorageError
from casty.archive import chains
from casty.archive.records import OwnerRecords
from casty.archive.timelines import Listing, OwnerId
from casty.raft.events import Committed
from casty.raft.types import Entry
from casty.testing.recorder import wrap
from casty.testing.sim.process import Process
from tests.cluster.inside import node_parts
from tests.simulation.apps.bucket import MemoryBucket, ObjectStorage, RemoteBucket
from tests.simulation.apps.histories import CommittedHistory, State

if TYPE_CHECKING:
    from tests.simulation.apps.world import World

URL = "s3://simulated/bank"
DAY_SECONDS = 86_400.0
CLOCK_ERROR_SECONDS = 5.0
"""How far a cluster's idea of the time may be from the true time."""

ONLY_COMMITTED = "only committed entries are archived"


class Origin(NamedTuple):
    """The point in the archive from which a cluster was restored before it took the archive over."""

    timeline: ExpectedTimeline
    last: int
    """The last index that the restore included."""
    state: State


@dataclass(eq=False)
class ExpectedTimeline:
    """The period in which one cluster owns the archive, from one `--take-over` to the next."""

    owner: CommittedHistory
    origin: Origin | None = None
    """None unless `casty restore --take-over` began the timeline."""
    clone: CommittedHistory | None = None
    """The history of a clone of the owner's volumes, which the archive cannot tell from the owner."""
    has_conflict: bool = False
    """Whether the owner or its clone is known to have recorded a conflict."""
    is_outlived: bool = False
    """Whether the owner was still running after it had been replaced."""


@dataclass
class StoredChain:
    """A fully uploaded chain (a backup and its log segments), and the log indexes that it covers."""

    chain: chains.Chain
    timeline: ExpectedTimeline
    history: CommittedHistory
    """The history of the cluster that wrote to the chain last."""
    base: int
    """The last index in the backup."""
    last: int
    """The last index in the backup and the log segments."""

    def is_prefix_of(self, history: CommittedHistory) -> bool:
        return history.agrees_with(self.history, self.last)


class ArchiveModel:
    """The simulated bucket, and the record of commits and uploads against which each change to it
    is checked.
    """

    def __init__(self, world: World) -> None:
        self.storage = ObjectStorage(world.clock, world.plan.seed, world.counts)
        self.current = CommittedHistory("the first cluster")
        """The history of the cluster that the clients use, which is production."""
        self.timelines = [ExpectedTimeline(self.current)]
        self.chains: dict[str, StoredChain] = {}
        """The complete chains, by name."""
        self.damages_next_backup = False
        """Whether the next upload reads a flipped bit from its member's disk."""
        self.expects_refusal = False
        """Whether production has a reason to report that the archive is not, or not only, its own."""
        self.clock_lead = 0.0
        """How many seconds a jump of all members' clocks has put the cluster's time ahead."""
        self.first_jump_time = math.inf
        """The true Unix time in milliseconds at which the members' clocks first jumped."""
        self._timeline_of_chain: dict[str, ExpectedTimeline] = {}
        """The timeline in which each chain's start marker was stored, by the name of the chain."""
        self._world = world

    @property
    def timeline(self) -> ExpectedTimeline:
        """The period of ownership that began with the latest take-over of the archive, or with its creation."""
        return self.timelines[-1]

    def new_history(self, snapshot_data: bytes) -> CommittedHistory:
        """Return a new record of committed log entries, for a cluster restored from `snapshot_data`."""
        return CommittedHistory(f"cluster {len(self.timelines) + 1}", snapshot_data)

    def list_archive(self) -> Listing:
        """Return what the archive holds now."""
        return OwnerRecords(self.storage.contents).list_archive()

    def take_over(self, owner_id: OwnerId) -> None:
        """Make the cluster that the clients use the archive's owner, as `casty backup take-over` does."""
        OwnerRecords(self.storage.contents).take_over(self.list_archive().current, owner_id)
        self.record_take_over(self.current)

    def record_take_over(self, owner: CommittedHistory, origin: Origin | None = None) -> None:
        """Record that the operator has given the archive to the cluster with the history `owner`."""
        self.timelines.append(ExpectedTimeline(owner, origin))
        self._world.counts["take-overs"] += 1
        self._world.note(f"{owner.name} takes over the archive")

    def chains_in(self, timeline: ExpectedTimeline) -> list[StoredChain]:
        """Return the fully uploaded backups, with their log segments, of one period of ownership,
        oldest first.
        """
        return [stored for _, stored in sorted(self.chains.items()) if stored.timeline is timeline]

    def owner_chains(self) -> list[StoredChain]:
        """Return the backups, with their log segments, that the archive's current owner uploaded,
        oldest first.
        """
        return [stored for stored in self.chains_in(self.timeline) if stored.is_prefix_of(self.timeline.owner)]

    def archived_index(self) -> int:
        """Return the last log index that the archive's current owner has archived, or -1 if it has
        no backup.
        """
        return max((stored.last for stored in self.owner_chains()), default=-1)

    def must_keep(self, stored: StoredChain) -> bool:
        """Return whether `stored` may be the last backup of its cluster, so that it never expires
        (ACTOR-127).
        """
        timeline = stored.timeline
        if timeline.has_conflict:
            return True
        if timeline is self.timeline:
            return stored is self.chains_in(timeline)[-1]
        if stored is not max(reversed(self.chains_in(timeline)), key=lambda each: each.last):
            return False
        origins = [each.origin for each in self.timelines if each.origin is not None]
        is_continued = any(origin.timeline is timeline and origin.last >= stored.last for origin in origins)
        return timeline.is_outlived or not is_continued

    def _cluster_time(self) -> float:
        return self._world.true_time + self.clock_lead

    def record_start_marker(self, name: str) -> None:
        self._timeline_of_chain.setdefault(name, self.timeline)

    def record_committed(self, history: CommittedHistory, first: int, entries: Iterable[Entry]) -> None:
        for index, entry in enumerate(entries, first):
            if history.entries.setdefault(index, entry) != entry:
                self._world.violate(ONLY_COMMITTED, f"{history.name} has two entries at index {index}")

    def record_backup(self, name: str, history: CommittedHistory) -> None:
        contents = self.storage.contents
        try:
            snapshot, data = chains.read_backup(contents, name)
            b"".join(data)
        except UnusableStorageError as error:
            self._world.violate("a damaged snapshot is never archived", str(error))
            return
        [chain] = [each for each in chains.chains_in(contents) if each.name == name]
        if chain.time > 1000 * (self._cluster_time() + CLOCK_ERROR_SECONDS):
            self._world.violate("no chain is dated in the future", name)
        base = snapshot.last_included_index
        timeline = self._timeline_of_chain[name]
        self._require_owner(history, timeline, name)
        self.chains[name] = StoredChain(chain, timeline, history, base, base)
        self._world.counts["chains begun"] += 1
        self._world.note(f"{history.name} completes {name} at index {base}")
        for first in chains.segment_indexes(contents.names(name)):  # stored while the backup was uploading
            self.record_segment(name, first, history)

    def record_segment(self, name: str, first: int, history: CommittedHistory) -> None:
        """Record an uploaded log segment, and check that it continues the backup `name` without gap or overlap.

        It must come from the archive's owner, whose log must agree with what is already stored.
        """
        self._require_owner(history, self._timeline_of_chain[name], name)
        if (stored := self.chains.get(name)) is None:
            return  # the backup is still being uploaded, or the write was delayed until the chain had expired
        last = first + len(chains.read_segment(self.storage.contents, name, first).entries) - 1
        evidence = f"{history.name} adds entries {first} to {last} to {name}"
        if first != stored.last + 1:
            self._world.violate("segments are contiguous", f"{evidence}, which ends at {stored.last}")
        elif not stored.is_prefix_of(history):
            self._world.violate("a chain has one history", f"{evidence}, which holds {stored.history.name}")
        stored.history = history
        stored.last = last
        self._world.counts["segments archived"] += 1
        self._world.note(evidence)

    def _require_owner(self, writer: CommittedHistory, timeline: ExpectedTimeline, name: str) -> None:
        if writer not in (timeline.owner, timeline.clone):
            evidence = f"{writer.name} writes to {name}, begun while {timeline.owner.name} owned the archive"
            self._world.violate("only the owner archives", evidence)

    def record_removal(self, name: str, history: CommittedHistory) -> None:
        """Record that a cluster deletes the backup `name`, and check that the retention rules allow it."""
        if (removed := self.chains.get(name)) is None:
            return
        world = self._world
        assert world.plan.archive is not None
        days = world.plan.archive.days
        evidence = f"{history.name} removes {name}"
        oldest_promised = self._cluster_time() - days * DAY_SECONDS + CLOCK_ERROR_SECONDS
        later = sorted(stored.chain for stored in self.chains.values() if stored.chain > removed.chain)
        if self.must_keep(removed):
            world.violate("retention keeps the last backup of every owner", evidence)
        elif len(later) < days:
            world.violate("retention keeps the newest chains", f"{evidence}, and {len(later)} are newer")
        elif later[0].time > 1000 * oldest_promised:
            world.violate("retention keeps archive_days", f"{evidence}, and the next is {later[0].name}")
        del self.chains[name]
        world.counts["chains expired"] += 1
        world.note(evidence)


class MemberBucket(RemoteBucket):
    """A member's client for the backup bucket, which has `ArchiveModel` check each write and deletion.

    It also checks that only committed entries are uploaded, and that no stored object ever changes.
    """

    def __init__(self, world: World, process: Process, history: CommittedHistory) -> None:
        super().__init__(world.archive.storage, process)
        self._world = world
        self._model = world.archive
        self._history = history
        self._commit_index: Callable[[], int] = lambda: 0
        process.open_bucket = lambda url: self

    def watch(self, system: DistributedActorSystem) -> None:
        """Record each log entry that `system` applies, so that uploads can be checked against it."""
        host = node_parts(system).raft_host

        def apply(apply: Callable[[Committed], object], item: Committed) -> object:
            self._model.record_committed(self._history, item.first_index, item.entries)
            return apply(item)

        wrap(host.applier, "_apply", apply)
        self._commit_index = lambda: 0 if host.raft is None else host.raft.commit_index

    def create(self, name: str, data: bytes) -> None:
        chain, _, leaf = name.partition("/")
        for first in chains.segment_indexes([leaf]):
            entries = chains.read_segment(MemoryBucket({name: data}), chain, first).entries
            committed = max(self._commit_index(), self._history.last_index)
            if first + len(entries) - 1 > committed:
                self._world.violate(ONLY_COMMITTED, f"{name} has {len(entries)}, but the last is {committed}")
            # A leader may archive entries that no member has applied yet.
            self._model.record_committed(self._history, first, entries)
        super().create(name, data)

    def read_snapshot(self, chunks: Iterable[bytes]) -> bytes:
        """Read the data of a backup that is about to be uploaded, and damage it if an event says so."""
        self._storage.request(self._process, lambda: None)  # the leader may take another snapshot meanwhile
        if not self._model.damages_next_backup:
            return b"".join(chunks)
        self._model.damages_next_backup = False
        self._world.counts["snapshots damaged during an upload"] += 1
        names = self._process.files.cached_names
        intact = [(file, file.cached) for name, file in names.items() if name.endswith(".snap")]
        for file, content in intact:
            file.cached = content[:-1] + bytes([content[-1] ^ 1])
        try:
            return b"".join(chunks)
        finally:
            for file, content in intact:
                file.cached = content

    def discard(self, name: str) -> None:
        chain, _, leaf = name.partition("/")
        is_unfinished_piece = leaf.startswith("backup-") and chain not in self._model.chains
        if name in self._contents.objects and not is_unfinished_piece:
            self._world.violate("an archived object never changes", f"{self._history.name} discards {name}")
        super().discard(name)

    def store(self, name: str, data: bytes) -> None:
        super().store(name, data)
        chain, _, leaf = name.partition("/")
        if leaf == chains.START_MARKER:
            self._model.record_start_marker(chain)
        elif leaf == chains.BACKUP:
            self._model.record_backup(chain, self._history)
        elif name == chains.piece_name(chain, 2):
            self._world.counts["backups in several pieces"] += 1
        for first in chains.segment_indexes([leaf]):
            self._model.record_segment(chain, first, self._history)

    def delete(self, names: list[str]) -> None:
        for name in names:
            self._model.record_removal(name.partition("/")[0], self._history)
        super().delete(names)
