"""Restores from the archive, each of which must refuse or produce exactly the right prefix of its history."""

from __future__ import annotations

from typing import NamedTuple

from casty import UnusableStorageError
from casty.archive import chains
from casty.archive.coverage import Target
from casty.archive.restore import Position, restore
from casty.raft.types import NodeId, base_after
from casty.testing.sim.files import SimulatedDisk, disk_with
from casty.testing.sim.process import Process
from tests.simulation.apps.archive_model import StoredChain
from tests.simulation.apps.bucket import MemoryBucket
from tests.simulation.apps.histories import State, replay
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
    """Restore to times and indexes in, between and around the chains, and from a damaged archive."""
    rng = world.rng
    stored_chains = list(world.archive.chains.values())
    if not stored_chains:
        return
    _require_separate_lineages(world)
    _check(world, Target())
    for stored in rng.sample(stored_chains, min(SAMPLED_CHAINS, len(stored_chains))):
        lineage = _lineage_of(stored)
        times = stored.history.change_times()
        inside = [time for index, time in times.items() if stored.base < index <= stored.last]
        anywhere = [stored.chain.time, *times.values()]
        for target in (
            Target(chain=lineage),
            Target(until=rng.choice(inside or anywhere) + rng.choice((-1, 0, 0, 1)), chain=lineage),
            Target(until=rng.choice(anywhere) + rng.randint(-50, 50), chain=lineage),
            Target(until=max(inside, default=stored.chain.time) + rng.choice((0, 500, 3000)), chain=lineage),
            Target(until_index=rng.randint(stored.base - 2, stored.last + 2), chain=lineage),
        ):
            _check(world, target)
    _check_damaged(world, rng.choice(stored_chains))


def restore_current_history(world: World, node_id: str) -> Restored:
    """Restore the cluster that was just lost, as of a recent time if the archive covers it, or else its end."""
    newest = world.archive.chains_of(world.archive.current)[-1]
    until = round(1000 * (world.true_time - world.rng.uniform(1, 6)))
    last = world.rng.randint(newest.base, newest.last)
    restored = None
    if world.rng.random() < 0.7:
        restored = _check(world, Target(until=until, chain=_lineage_of(newest)), node_id)
    restored = restored or _check(world, Target(until_index=last, chain=newest.chain.name), node_id)
    assert restored is not None, "an unjustified refusal is a violation"
    return restored


def _lineage_of(stored: StoredChain) -> str:
    """Return the value of `--chain` that selects all chains of the same cluster and lineage."""
    return f"{stored.chain.cluster}-{stored.chain.lineage}"


def _selected_chains(world: World, target: Target) -> list[StoredChain]:
    """Return the chains that `--chain` names, or without it, those of the archive's current owner."""
    if target.chain:
        return [stored for name, stored in world.archive.chains.items() if target.chain in name]
    listing = world.archive.list_archive()
    owned = listing.chains_of(listing.current)
    return [stored for stored in world.archive.chains.values() if stored.chain in owned]


def _have_one_history(world: World, stored_chains: list[StoredChain]) -> bool:
    histories = world.archive.histories
    return any(all(stored.is_prefix_of(history) for stored in stored_chains) for history in histories)


def _require_separate_lineages(world: World) -> None:
    """Require that the chains' names tell the histories apart, because restore and retention rely on them."""
    for lineage in sorted(set(map(_lineage_of, world.archive.chains.values()))):
        stored_chains = _selected_chains(world, Target(chain=lineage))
        if not _have_one_history(world, stored_chains):
            owners = {stored.chain.name: stored.history.name for stored in stored_chains}
            world.fail("a lineage has one history", str(owners))


def _check(world: World, target: Target, node_id: str = "n1") -> Restored | None:
    """Restore from the archive as it is. Return None if the restore refuses, which needs a good reason."""
    try:
        restored = _restore(world, world.archive.storage.contents, target, node_id)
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
    folders = chains.chains_in(world.archive.storage.contents)
    if len({(chain.cluster, chain.lineage) for chain in folders if target.chain in chain.name}) > 1:
        return False
    if target.until_index is not None:
        return any(stored.base <= target.until_index <= stored.last for stored in selected)
    if target.until is None:
        return bool(selected)
    return any(_covers(stored, target.until) for stored in selected)


def _covers(stored: StoredChain, time: int) -> bool:
    """Return whether a chain began by `time`, has a later change, and has no undated command near that time."""
    history = stored.history
    is_inside = stored.chain.time <= time and stored.base <= history.index_at(time) < stored.last
    return is_inside and not history.has_undated_commands(time)


def _require_exact(world: World, target: Target, restored: Restored) -> None:
    selected = _selected_chains(world, target)
    stored = world.archive.chains.get(restored.position.chain)
    if stored is None or not _have_one_history(world, selected):
        world.fail("a restore never guesses the history", f"{target} reached {restored.position}")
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
        history = next(each.history for each in selected if each.last == last)
    expected = history.restored_state(last)
    if restored.state != expected:
        found = f"{restored.state} from {restored.position.chain}"
        world.fail(EXACT, f"{target} gave {found}; expected {expected}, at index {last} of {history.name}")


def _check_damaged(world: World, stored: StoredChain) -> None:
    """Remove, truncate or corrupt one object of a chain, and restore the whole chain from what is left."""
    rng = world.rng
    objects = dict(world.archive.storage.contents.objects)
    names = [name for name in objects if name.startswith(stored.chain.name) and chains.START_MARKER not in name]
    name = rng.choice(names)
    data = objects.pop(name)
    offset = rng.randrange(len(data))
    damage = rng.choice(("removed", "removed", "truncated", "flipped"))
    if damage == "truncated":
        objects[name] = data[:offset]
    elif damage == "flipped":
        objects[name] = data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]
    # Nothing reveals that the last part is missing, unless the target lies in it.
    is_undetectable = damage == "removed" and name == max(names)
    target = Target(until_index=stored.last if is_undetectable else None, chain=stored.chain.name)
    try:
        restored = _restore(world, MemoryBucket(objects), target, "n1")
    except UnusableStorageError:
        world.counts["restores from a damaged archive refused"] += 1
        return
    if restored.state != stored.history.restored_state(stored.last):
        world.fail(EXACT, f"{name} was {damage}, and {target} gave {restored.state}")


def _restore(world: World, bucket: MemoryBucket, target: Target, node_id: str) -> Restored:
    """Restore onto an empty disk of the spare machine. No time passes, so the archive does not change."""
    host = world.spare
    host.disk.replace()
    process = Process(host)
    try:
        position = process.context.run(restore, bucket, DIRECTORY, NodeId(node_id), target)
        disk = disk_with({name: file.durable for name, file in process.files.durable_names.items()})
        _, snapshot, data, log = process.context.run(read_directory)
    finally:
        process.end()
    state = replay(data, enumerate(log, base_after(snapshot).index + 1))
    return Restored(position, disk, data, state)
