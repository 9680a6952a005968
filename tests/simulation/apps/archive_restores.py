"""Simulated restores from the archive.

Each must refuse, or produce exactly the state that the archived cluster had at the requested point.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from casty import UnusableStorageError
from casty.archive import chains
from casty.archive.coverage import Target
from casty.archive.restore import Position, restore
from casty.raft.types import NodeId, base_after
from casty.testing.sim.files import SimulatedDisk, disk_with
from casty.testing.sim.process import Host, Process
from tests.simulation.apps.archive_model import ExpectedTimeline, Origin, StoredChain
from tests.simulation.apps.bucket import MemoryBucket
from tests.simulation.apps.histories import CommittedHistory, State, replay
from tests.simulation.apps.new_clusters import DIRECTORY, read_directory
from tests.simulation.apps.world import World

EXACT = "a restore is exact or refuses"
SAMPLED_CHAINS = 3
"""The number of chains from which one audit restores."""


class Restored(NamedTuple):
    """The data directory that a restore has written."""

    position: Position
    disk: SimulatedDisk
    snapshot_data: bytes
    state: State
    """What a member holds once it has started from the directory."""


def audit(world: World) -> None:
    """Restore to random times and log indexes, and from a damaged archive. Each must be exact or refuse."""
    rng = world.rng
    stored_chains = list(world.archive.chains.values())
    if not stored_chains:
        return
    require_latest_state(world)
    for stored in rng.sample(stored_chains, min(SAMPLED_CHAINS, len(stored_chains))):
        # Without --chain, a restore follows whoever owned the archive at the time.
        chain = rng.choice(("", "", stored.chain.name))
        times = stored.history.change_times()
        inside = [time for index, time in times.items() if stored.base < index <= stored.last]
        anywhere = [stored.chain.time, *times.values()]
        for target in (
            Target(chain=stored.chain.name),
            Target(until=rng.choice(inside or anywhere) + rng.choice((-1, 0, 0, 1)), chain=chain),
            Target(until=rng.choice(anywhere) + rng.randint(-50, 50), chain=chain),
            Target(until=max(inside, default=stored.chain.time) + rng.choice((0, 500, 3000)), chain=chain),
            Target(until_index=rng.randint(stored.base - 2, stored.last + 2), chain=chain),
        ):
            _check(world, target)
    _check_damaged(world, rng.choice(stored_chains))
    for stored in _selected_chains(world, Target())[-SAMPLED_CHAINS:]:
        _check_damaged_end(world, stored)


def require_latest_state(world: World) -> None:
    """Require that a restore without options yields the latest archived state.

    It may refuse if two clusters have written conflicting logs. Do not call this while a cloned cluster runs
    unnoticed: until the conflict is recorded, its data may be restored.
    """
    model = world.archive
    origin = model.timeline.origin
    if origin is None or model.chains_in(model.timeline):
        _check(world, Target())
        return
    try:
        restored = _restore(world.spare, model.storage.contents, Target())
    except UnusableStorageError as error:
        listing = model.list_archive()
        if listing.current.number not in listing.stored:
            world.fail("an owner's origin stands in for its first chain", str(error))
        return  # the owner has segments, but their backup is still being uploaded
    if restored.state != origin.state:
        world.fail(EXACT, f"the owner was restored to {origin.state}, but a restore gave {restored.state}")
    world.counts["restores of an owner without a chain"] += 1


def require_no_stale_state(world: World, time: int, last: int) -> None:
    """Require that a restore to `time` (Unix milliseconds) refuses, or includes the log entry at index `last`.

    The caller knows that the entry was committed by then, whatever the members' clocks said.
    """
    try:
        restored = _restore(world.spare, world.archive.storage.contents, Target(until=time))
    except UnusableStorageError:
        world.counts["restores refused after a clock jump"] += 1
        return
    if restored.position.index < last:
        world.fail(EXACT, f"index {last} was committed by {time}, but a restore reached {restored.position}")


def choose_recent_target(world: World) -> Target:
    """Return a random restore target that the archive's current owner has archived.

    The target is a recent time, a log index, or the latest state.
    """
    newest = world.archive.owner_chains()[-1]
    candidates = [
        Target(until=round(1000 * (world.true_time - world.rng.uniform(1, 6)))),
        Target(until_index=world.rng.randint(newest.base, newest.last), chain=newest.chain.name),
        Target(),
    ]
    world.rng.shuffle(candidates)
    for target in candidates:
        restored = _check(world, target)
        if restored is not None and world.archive.chains[restored.position.chain].timeline is newest.timeline:
            return target
    raise AssertionError("an unjustified refusal is a violation")


def restore_new_cluster(
    world: World, target: Target, node_id: str, *, take_over: bool, host: Host | None = None
) -> tuple[Restored, CommittedHistory]:
    """Restore the archive to `target` as `casty restore` does, on `host` or else an idle spare machine.

    Check the restored state, and return the data directory with a new record for that cluster's commits. With
    `take_over`, the new cluster becomes the one that may write to the archive.
    """
    model = world.archive
    restored = _restore(host or world.spare, model.storage.contents, target, node_id, take_over=take_over)
    _require_exact(world, target, restored)
    history = model.new_history(restored.snapshot_data)
    if take_over:
        source = model.chains[restored.position.chain]
        model.record_take_over(history, Origin(source.timeline, restored.position.index, restored.state))
    return restored, history


class _InterruptedBucket(MemoryBucket):
    """A bucket wrapper that runs a competing action once, just before the first download or the first write."""

    def __init__(self, objects: dict[str, bytes], rival: Callable[[], None], *, at_download: bool) -> None:
        super().__init__(objects)
        self._rival: Callable[[], None] | None = rival
        self._at_download = at_download

    def _interrupt(self) -> None:
        if (rival := self._rival) is not None:
            self._rival = None
            rival()

    def read(self, name: str) -> Iterator[bytes]:
        if self._at_download and name.endswith(chains.BACKUP):
            self._interrupt()
        return super().read(name)

    def create(self, name: str, data: bytes) -> None:
        self._interrupt()
        super().create(name, data)


def require_lost_race(world: World, target: Target, rival: Callable[[], None]) -> None:
    """Require that `casty restore --take-over` fails if `rival` takes the archive over while it runs."""
    objects = world.archive.storage.contents.objects
    bucket = _InterruptedBucket(objects, rival, at_download=world.rng.random() < 0.5)
    try:
        _restore(world.spare, bucket, target, take_over=True)
    except UnusableStorageError:
        world.counts["take-overs that lost a race"] += 1
    else:
        world.fail("one of two racing take-overs fails", f"both succeeded: {world.archive.list_archive()}")


def _selected_timeline(world: World, target: Target) -> ExpectedTimeline:
    """Return the period of archive ownership that contains the restore target.

    A target that is earlier than every backup belongs to the first period.
    """
    stored_chains = [stored for _, stored in sorted(world.archive.chains.items())]
    if target.until is not None:
        begun = [stored for stored in stored_chains if stored.chain.time <= target.until]
    elif target.until_index is not None:
        begun = [stored for stored in stored_chains if stored.base <= target.until_index]
    else:
        return world.archive.timeline
    return (begun[-1] if begun else stored_chains[0]).timeline


def _selected_chains(world: World, target: Target) -> list[StoredChain]:
    """Return the backups, with their log segments, that a restore to `target` may use.

    Without `--chain`, there are none if a cloned cluster also wrote to the archive in that period.
    """
    if target.chain:
        return [world.archive.chains[target.chain]]
    timeline = _selected_timeline(world, target)
    return world.archive.chains_in(timeline) if timeline.clone is None else []


def _check(world: World, target: Target) -> Restored | None:
    """Restore the archive to `target`, check that the state is exact, and return the data directory.

    Return None if the restore refuses, but fail the simulation if the archive holds enough for it to succeed.
    """
    try:
        restored = _restore(world.spare, world.archive.storage.contents, target)
    except UnusableStorageError as error:
        if _must_succeed(world, target):
            world.fail("a restore reaches what is archived", f"{target}: {error}")
        world.counts["restores refused"] += 1
        return None
    _require_exact(world, target, restored)
    world.counts["restores to a time" if target.until else "restores to an index or the end"] += 1
    return restored


def _must_succeed(world: World, target: Target) -> bool:
    selected = _selected_chains(world, target)
    if target.until_index is not None:
        return any(stored.base <= target.until_index <= stored.last for stored in selected)
    if target.until is None:
        return bool(selected)
    covering = [stored for stored in selected if _covers(stored, target.until)]
    if not covering:
        return False
    next_change = min(time for time in covering[0].history.change_times().values() if time > target.until)
    return next_change < world.archive.first_jump_time


def _covers(stored: StoredChain, time: int) -> bool:
    """Return whether a backup and its log segments suffice to restore to `time` (Unix milliseconds).

    They must begin by then, include a later change, and have no command without a timestamp near that time.
    """
    history = stored.history
    is_inside = stored.chain.time <= time and stored.base <= history.index_at(time) < stored.last
    return is_inside and not history.has_undated_commands(time)


def _require_exact(world: World, target: Target, restored: Restored) -> None:
    selected = _selected_chains(world, target)
    stored = world.archive.chains.get(restored.position.chain)
    if stored is None or stored not in selected:
        world.fail("a restore follows the owner", f"{target} reached {restored.position}")
    history = stored.history
    if target.until is not None:
        last = history.index_at(target.until)
        # A chain's time is later than the commands in its backup, so only those after it are in doubt.
        dated = stored.base if stored.chain.time <= target.until else 0
        if restored.state.time > target.until or history.has_undated_commands(target.until, after=dated):
            world.fail(EXACT, f"{target} may include later changes: {restored.state}")
    elif target.until_index is not None:
        last = target.until_index
    else:
        last = max(each.last for each in selected)
    expected = history.restored_state(last)
    if restored.state != expected:
        found = f"{restored.state} from {restored.position.chain}"
        world.fail(EXACT, f"{target} gave {found}; expected {expected}, at index {last} of {history.name}")


def _check_damaged(world: World, stored: StoredChain) -> None:
    """Remove, truncate or corrupt a backup or one of its log segments.

    A restore must then refuse or be exact.
    """
    rng = world.rng
    objects = dict(world.archive.storage.contents.objects)
    folder = stored.chain.name
    firsts = chains.segment_indexes(world.archive.storage.contents.names(folder))
    pieces = [name for name in sorted(objects) if name.startswith(f"{folder}/backup-")]
    names = [*pieces, f"{folder}/{chains.BACKUP}", *(chains.segment_name(folder, first) for first in firsts)]
    name = rng.choice(names)
    data = objects.pop(name)
    offset = rng.randrange(len(data))
    damage = rng.choice(("removed", "removed", "truncated", "flipped"))
    if damage == "truncated":
        objects[name] = data[:offset]
    elif damage == "flipped":
        objects[name] = data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]
    # Nothing reveals that the last segment is missing, unless the target lies in it.
    is_undetectable = damage == "removed" and name == names[-1]
    target = Target(until_index=stored.last if is_undetectable else None, chain=stored.chain.name)
    try:
        restored = _restore(world.spare, MemoryBucket(objects), target)
    except UnusableStorageError:
        world.counts["restores from a damaged archive refused"] += 1
        return
    if restored.state != stored.history.restored_state(stored.last):
        world.fail(EXACT, f"{name} was {damage}, and {target} gave {restored.state}")


def _check_damaged_end(world: World, stored: StoredChain) -> None:
    """Empty a chain's last segment. A restore that chooses its own chain must then refuse or lose nothing."""
    contents = world.archive.storage.contents
    firsts = chains.segment_indexes(contents.names(stored.chain.name))
    if not firsts:
        return
    objects = contents.objects | {chains.segment_name(stored.chain.name, firsts[-1]): b""}
    try:
        restored = _restore(world.spare, MemoryBucket(objects), Target())
    except UnusableStorageError:
        world.counts["restores from a damaged archive refused"] += 1
        return
    _require_exact(world, Target(), restored)
    world.counts["restores past a damaged chain"] += 1


def _restore(
    host: Host, bucket: MemoryBucket, target: Target, node_id: str = "n1", *, take_over: bool = False
) -> Restored:
    """Wipe the disk of an idle machine, restore onto it, and return the data directory and its state.

    No time passes, so no member changes the archive meanwhile.
    """
    host.disk.replace()
    process = Process(host)
    try:
        position = process.context.run(restore, bucket, DIRECTORY, NodeId(node_id), target, take_over=take_over)
        disk = disk_with({name: file.durable for name, file in process.files.durable_names.items()})
        _, snapshot, data, log = process.context.run(read_directory)
    finally:
        process.halt()
        process.unwind()
    state = replay(data, enumerate(log, base_after(snapshot).index + 1))
    return Restored(position, disk, data, state)
