"""Events in which clients reach a different cluster, which may or may not be the successor of theirs."""

import asyncio
from pathlib import Path

from casty import ChangeRefusedError, DistributedActorSystem
from casty.archive.timelines import OwnerId
from casty.cli.admin.backup import _snapshot_of, _sources
from casty.cli.admin.repairs import ask
from casty.cli.admin.restore import _log_after, log_of_restore
from casty.cli.admin.status import fetch_cluster_report
from casty.cluster.admin import CLUSTER_SERVICE
from casty.raft.types import Entry, NodeId, Snapshot, Term, base_after
from casty.raft_host.apply.snapshot_format import read_chunks, read_contents
from casty.raft_host.disk.restore import begin_new_cluster
from casty.raft_host.entries import is_batch
from casty.replicated.store.state_machine import Batch, Store
from casty.storage.files import FileStorage
from casty.storage.formats import BASE_FORMAT, FORMAT
from casty.testing.sim.process import Host
from tests.simulation.apps import bank_events
from tests.simulation.apps.health import RECONNECT_SECONDS, require_service
from tests.simulation.apps.node import Node
from tests.simulation.apps.workloads import burst
from tests.simulation.apps.world import World

DIRECTORY = Path("/data")

type InitialState = tuple[Term, Snapshot | None, bytes, list[Entry]]
"""The initial state of a new cluster: a term, a snapshot, the snapshot's data, and the log after it."""


def restore(world: World) -> None:
    """Take a backup, lose all members a little later, and restore the backup once or twice."""
    repeat_orders = bank_events.prepare_id_checks(world)
    needed = world.last_command
    needed_batch = world.history.last_index
    if (backup := world.run_admin_command(_back_up)) is None:
        require_service(world)
        world.wait(RECONNECT_SECONDS)
        backup = world.run_admin_command(_back_up)
    if backup is None:
        world.fail("a healed cluster can be backed up", world.trace[-1])
    world.deliveries.record_backup()
    snapshot, data = backup
    revision = _revision_in(data)
    world.commands.read(needed, snapshot.last_included_index, "the backup")
    world.history.read(needed_batch, int.from_bytes(revision), "the backup")
    is_paused, log = log_of_restore(snapshot, lambda offset, size: data[offset : offset + size])
    world.bank.proposed |= {Batch.decode(entry.data).revision: [] for entry in log}
    world.restart(world.clients[0])  # so that it has a session that the backup lacks
    for is_sibling in (False, True)[: world.rng.choice((1, 1, 2))]:
        repeat_orders()
        world.wait(world.rng.uniform(0, 3))
        lose_all_members(world)
        world.go_back(snapshot.last_included_index, revision)
        world.deliveries.record_restore()
        _start_new_cluster(
            world, world.rng.choice(world.members), (snapshot.last_included_term, snapshot, data, log)
        )
        if is_paused:
            world.wait(world.rng.uniform(0, 2))
            world.retry_on_leader("a restored cluster can be resumed", resume)
        for client in world.clients if is_sibling else ():
            world.wait(1.0)
            world.restart(client)  # the new cluster does not descend from the one that it knows
        require_service(world)
    repeat_orders()


async def resume(node: Node) -> None:
    """Resume all actors, as `casty actors resume` does."""
    await ask(node.started, {"op": "resume", "name": ""}, 5.0)


def _revision_in(data: bytes) -> bytes:
    """Return the revision of the store in a snapshot's data."""

    def read(offset: int, size: int) -> bytes:
        return data[offset : offset + size]

    store = Store()
    store.load(read_chunks(read, *read_contents(read, len(data)).store))()
    return store.revision


async def _back_up(system: DistributedActorSystem) -> tuple[Snapshot, bytes]:
    """Download a snapshot and its data from a member, as `casty backup create` does."""
    if not (sources := _sources(await fetch_cluster_report(system))):
        raise ChangeRefusedError("no member can give a backup")
    number = None
    data = b""
    while True:
        formats = {"file_format": BASE_FORMAT, "newest_file_format": FORMAT}
        request = {"op": "snapshot", **formats, "backup": number, "offset": len(data)}
        part = await system.ref(CLUSTER_SERVICE, node=sources[0]).ask(request, timeout=10.0)
        if part["reason"]:
            raise ChangeRefusedError(part["reason"])
        number = part["backup"]
        data += part["data"]
        if len(data) == part["size"]:
            return _snapshot_of(part), data


def recover(world: World) -> None:
    """Lose all disks but one, and recover a new cluster from the survivor."""
    world.wait(world.rng.uniform(0, 3))
    lose_all_members(world)
    host = world.rng.choice(world.members)
    initial = _, snapshot, data, log = world.run_offline(host, lambda: asyncio.to_thread(read_directory))
    base = base_after(snapshot).index
    terms = {index: at.term for index, (at, _) in world.positions.items()}
    kept = [index for index, entry in enumerate(log, base + 1) if terms.get(index) == entry.term]
    revisions = {Batch.decode(entry.data).revision for entry in log if is_batch(entry)} & set(
        world.bank.revisions
    )
    # The rest of this log was not committed, and may take effect now.
    world.go_back(max(kept, default=base), max(revisions, default=_revision_in(data)))
    _start_new_cluster(world, host, initial)


def read_directory() -> InitialState:
    """Read the data directory of a stopped member, as `casty recover` does."""
    store = FileStorage.open(DIRECTORY, None)
    try:
        found = store.load()
        snapshot = found.snapshot
        data = store.read_chunk(snapshot, 0, snapshot.size) if snapshot is not None else b""
        log = [entry for part in _log_after(store, base_after(snapshot).index) for entry in part]
        return found.hard_state.term, snapshot, data, log
    finally:
        store.close()


def lose_all_members(world: World) -> None:
    """Kill all members while calls are in flight. One client may freeze until the next cluster is running."""
    for client in world.running(world.clients):
        client.start_user(burst, "burst")
    world.wait(world.rng.uniform(0, 6 * world.plan.latency[1]))
    world.take_down(world.members)
    world.stop_faults()
    for client in world.running(world.clients[:1]):
        client.process.pause(world.rng.choice((0.0, 4.0)))


def _start_new_cluster(world: World, first: Host, initial: InitialState) -> None:
    """Start a new cluster on `first` from `initial`, and add the other members with empty disks."""
    term, snapshot, data, log = initial
    for host in world.members:
        host.disk.replace()
    name = NodeId(world.name_of(first))
    parts = [log] if log else []
    world.run_offline(
        first, lambda: asyncio.to_thread(begin_new_cluster, DIRECTORY, name, term, snapshot, [data], parts)
    )
    if world.plan.archive is not None:
        world.archive.current = world.archive.new_history(data)
        world.archive.take_over(_owner_id_of(world, first))
    grow_new_cluster(world, first)


def _owner_id_of(world: World, host: Host) -> OwnerId:
    """Return the id for `casty backup take-over` of a new cluster whose only member is on `host`."""
    _, snapshot, _, _ = world.run_offline(host, lambda: asyncio.to_thread(read_directory))
    assert snapshot is not None, "a restored directory has a snapshot"
    configuration = snapshot.configuration
    [server] = configuration.servers
    return OwnerId(configuration.cluster_id.hex(), server.store_id.hex(), f"{host.disk.files.inode_number:x}")


def grow_new_cluster(world: World, first: Host) -> None:
    """Start the members, of which only `first` has a data directory, and add the others to its cluster."""
    world.joiners = [host for host in world.members if host is not first]
    world.bring_up()
    names = [world.name_of(host) for host in world.joiners]
    if names:
        world.retry_on(
            "a new cluster grows", first, lambda node: node.started.change_members(names, timeout=5.0)
        )


def restart_all(world: World) -> None:
    """Kill all members of an in-memory cluster, and let a new cluster form at the same addresses."""
    world.wait(world.rng.uniform(0, 3))
    lose_all_members(world)
    world.go_back(0, b"")
    world.holders.clear()
    world.bring_up()


def foreign_cluster(world: World) -> None:
    """Run an unrelated cluster with the same name at a member's address for a while."""
    spare = world.foreign_host = world.spare
    world.start(spare)
    world.retry_on("a cluster forms", spare, lambda node: node.started.wait_ready(5.0))
    world.kill(spare, power=False)
    world.foreign_host = None

    host = world.rng.choice(world.members)
    served = [node.host for node in world.running(world.clients) if node.is_served]
    world.take_down(client for client in world.clients if client not in served)
    world.kept_down += served  # a client that starts now could meet the test cluster first
    world.take_down(world.rng.choice(([host], world.members)))
    world.kept_down.remove(host)
    own = host.disk
    host.disk = spare.disk
    world.foreign_host = host
    world.start(host)
    world.wait(world.rng.uniform(3, 10))
    world.take_down([host])
    host.disk = own
    world.foreign_host = None
    own.repair()
    spare.disk.replace()
    world.bring_up()
