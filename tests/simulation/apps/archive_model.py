"""A model of the archive, which checks every write and deletion as it reaches the simulated bucket."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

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
from tests.simulation.apps.histories import CommittedHistory

if TYPE_CHECKING:
    from tests.simulation.apps.world import World

URL = "s3://simulated/bank"
DAY_SECONDS = 86_400.0
CLOCK_ERROR_SECONDS = 5.0
"""How far a cluster's idea of the time may be from the true time."""

ONLY_COMMITTED = "only committed entries are archived"


@dataclass
class StoredChain:
    """A complete chain, and the part of a history that it holds."""

    chain: chains.Chain
    history: CommittedHistory
    """The history of the cluster that wrote to the chain last."""
    base: int
    """The last index in the backup."""
    last: int
    """The last index in the backup and the parts."""

    def is_prefix_of(self, history: CommittedHistory) -> bool:
        return history.agrees_with(self.history, self.last)


class ArchiveModel:
    """The bucket, the histories of the clusters that write to it, and what it holds of each."""

    def __init__(self, world: World) -> None:
        self.storage = ObjectStorage(world.clock, world.plan.seed, world.counts)
        self.histories = [CommittedHistory("the first cluster")]
        self.current = self.histories[0]
        """The history of the cluster that the clients use."""
        self.chains: dict[str, StoredChain] = {}
        """The complete chains, by name."""
        self.damages_next_backup = False
        """Whether the next upload reads a flipped bit from its member's disk."""
        self._world = world

    def begin_history(self, snapshot_data: bytes) -> None:
        """Record that a new cluster, which starts from a snapshot, has replaced the current one."""
        self.current = CommittedHistory(f"cluster {len(self.histories) + 1}", snapshot_data)
        self.histories.append(self.current)

    def list_archive(self) -> Listing:
        """Return what the archive holds now."""
        return OwnerRecords(self.storage.contents).list_archive()

    def take_over(self, cluster_id: bytes) -> None:
        """Give the archive to a cluster, as `casty backup --take-over` does."""
        OwnerRecords(self.storage.contents).take_over(self.list_archive().current, OwnerId(cluster_id.hex()))
        self._world.note(f"{self.current.name} takes over the archive")

    def chains_of(self, history: CommittedHistory) -> list[StoredChain]:
        """Return the complete chains that hold a prefix of `history`, oldest first."""
        return [stored for _, stored in sorted(self.chains.items()) if stored.is_prefix_of(history)]

    def archived_index(self, history: CommittedHistory) -> int:
        """Return the last index of `history` that a restore can reach."""
        return max((stored.last for stored in self.chains_of(history)), default=0)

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
        if chain.time > 1000 * (self._world.true_time + CLOCK_ERROR_SECONDS):
            self._world.violate("no chain is dated in the future", name)
        base = snapshot.last_included_index
        self.chains[name] = StoredChain(chain, history, base, base)
        self._world.counts["chains begun"] += 1
        self._world.note(f"{history.name} completes {name} at index {base}")

    def record_segment(self, name: str, first: int, history: CommittedHistory) -> None:
        """Check that a new part continues its chain, without a gap or an overlap, in the same history."""
        if (stored := self.chains.get(name)) is None:
            return  # the write was delayed until after the chain had expired
        last = first + len(chains.read_segment(self.storage.contents, name, first).entries) - 1
        evidence = f"{history.name} adds entries {first} to {last} to {name}"
        if first != stored.last + 1:
            self._world.violate("parts are contiguous", f"{evidence}, which ends at {stored.last}")
        elif not stored.is_prefix_of(history):
            self._world.violate("a chain has one history", f"{evidence}, which holds {stored.history.name}")
        stored.history = history
        stored.last = last
        self._world.counts["parts archived"] += 1
        self._world.note(evidence)

    def record_removal(self, name: str, history: CommittedHistory) -> None:
        """Check that the cluster with `history` may remove a chain, because a later one makes it redundant."""
        if (removed := self.chains.pop(name, None)) is None:
            return
        world = self._world
        assert world.plan.archive is not None
        evidence = f"{history.name} removes {name}"
        oldest_promised = world.true_time - world.plan.archive.days * DAY_SECONDS + CLOCK_ERROR_SECONDS
        successors = sorted(stored.chain for stored in self.chains.values() if stored.chain > removed.chain)
        if self._must_stay(removed, history):
            world.violate("retention spares other histories and an owner's last chain", evidence)
        elif len(successors) < world.plan.archive.days:
            world.violate("retention keeps the newest chains", f"{evidence}, and {len(successors)} follow it")
        elif successors[0].time > 1000 * oldest_promised:
            world.violate("retention keeps archive_days", f"{evidence}, and the next is {successors[0].name}")
        world.counts["chains expired"] += 1
        world.note(evidence)

    def _must_stay(self, removed: StoredChain, history: CommittedHistory) -> bool:
        """Return whether a chain may be the last backup of a history other than that of its remover."""
        listing = self.list_archive()
        timeline = listing.timeline_of(removed.chain)
        if timeline == listing.current:
            return not removed.is_prefix_of(history)
        if listing.is_ambiguous(timeline):
            return True
        for stored in self.chains.values():
            other = listing.timeline_of(stored.chain)
            if other == timeline and stored.last >= removed.last:
                return False
            is_continued = other.restored_from == (removed.chain.name, removed.last)
            if is_continued and not listing.is_outlived(timeline):
                return False
        return True


class MemberBucket(RemoteBucket):
    """A member's client for the bucket, which reports the member's commits and writes to the model."""

    def __init__(self, world: World, process: Process, history: CommittedHistory) -> None:
        super().__init__(world.archive.storage, process)
        self._world = world
        self._model = world.archive
        self._history = history
        self._commit_index: Callable[[], int] = lambda: 0
        process.open_bucket = lambda url: self

    def watch(self, system: DistributedActorSystem) -> None:
        """Record the entries that `system` applies."""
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

    def collect(self, chunks: Iterable[bytes]) -> bytes:
        if not self._model.damages_next_backup:
            return super().collect(chunks)
        self._model.damages_next_backup = False
        self._world.counts["snapshots damaged during an upload"] += 1
        names = self._process.files.cached_names
        intact = [(file, file.cached) for name, file in names.items() if name.endswith(".snap")]
        for file, content in intact:
            file.cached = content[:-1] + bytes([content[-1] ^ 1])
        try:
            return super().collect(chunks)
        finally:
            for file, content in intact:
                file.cached = content

    def store(self, name: str, data: bytes, *, is_exclusive: bool) -> None:
        if not is_exclusive and name in self._contents.objects:
            if self._contents.objects[name] != data:
                self._world.violate("an archived object never changes", f"{self._history.name} replaces {name}")
            return
        super().store(name, data, is_exclusive=is_exclusive)
        chain, _, leaf = name.partition("/")
        if leaf == chains.BACKUP:
            self._model.record_backup(chain, self._history)
        for first in chains.segment_indexes([leaf]):
            self._model.record_segment(chain, first, self._history)

    def delete(self, names: list[str]) -> None:
        for name in names:
            self._model.record_removal(name.partition("/")[0], self._history)
        super().delete(names)
