"""Simulation events that disturb one cluster's continuous backup, and the checks that the backup keeps up."""

import contextlib
import math
from collections.abc import Callable, Generator, Iterable
from functools import partial
from unittest.mock import patch

from casty.archive import chains, schedule
from casty.cli.admin.progress import run_scan
from casty.raft.types import Snapshot
from tests.cluster.inside import node_parts
from tests.simulation.apps import archive_restores, bucket, health, load
from tests.simulation.apps.archive_model import CLOCK_ERROR_SECONDS, DAY_SECONDS, MemberBucket
from tests.simulation.apps.node import Node
from tests.simulation.apps.plan import Archive
from tests.simulation.apps.workloads import burst
from tests.simulation.apps.world import LIVENESS_SECONDS, World

ERASURE_DAYS = 2
"""Deleted data leaves the archive at most this many days after `archive_days`."""
BACKUP_PIECE_BYTES = 1024
WRITES_DURING_OUTAGE = 25
"""More entries than most seeds keep after a snapshot, so that the outage leaves a hole."""


@contextlib.contextmanager
def short_intervals(settings: Archive | None) -> Generator[None]:
    """Make the archiver upload log segments at the interval in `settings`, so that a short run has many.

    Backups come in small pieces, and their snapshots are read through `MemberBucket`, which may damage them.
    """
    write_backup = chains.write_backup

    def write_through_bucket(
        target: MemberBucket, chain: str, snapshot: Snapshot, data: Iterable[bytes]
    ) -> None:
        write_backup(target, chain, snapshot, [target.read_snapshot(data)])

    with contextlib.ExitStack() as patches:
        if settings is not None:
            patches.enter_context(patch.object(schedule, "SEGMENT_SECONDS", settings.segment_seconds))
            patches.enter_context(patch.object(chains, "BACKUP_PIECE_BYTES", BACKUP_PIECE_BYTES))
            patches.enter_context(patch.object(chains, "write_backup", write_through_bucket))
        yield


def settings_of(world: World) -> Archive:
    """Return the archive settings that were chosen for this simulation run."""
    assert world.plan.archive is not None, "only seeds with an archive have these events"
    return world.plan.archive


def _set_conditions(world: World, conditions: bucket.Conditions) -> None:
    world.archive.storage.conditions = conditions
    world.note(f"the bucket has {conditions}")


def disturb_bucket(world: World) -> None:
    """Make the archive's simulated object storage healthy, slow or flaky, chosen at random."""
    world.archive.damages_next_backup = False
    _set_conditions(world, world.rng.choice((bucket.HEALTHY, bucket.SLOW, bucket.FLAKY, bucket.FLAKY)))


def require_archived(world: World) -> None:
    """End the simulated bucket's faults, and require that the backup soon has every command committed so far.

    The commands are those of the cluster that is currently entitled to write to the archive.
    """
    model = world.archive
    owner = model.timeline.owner
    model.storage.conditions = bucket.HEALTHY
    needed = owner.last_command
    deadline = world.clock.now + LIVENESS_SECONDS
    while (archived := model.archived_index()) < needed:
        if world.clock.now > deadline:
            world.fail("archiving resumes", f"{owner.name} is archived up to {archived}; expected {needed}")
        world.wait(0.25)


def write_until(world: World, guarantee: str, condition: Callable[[], object], evidence: str) -> None:
    """Keep writing to the cluster that the clients use until `condition` holds.

    After `LIVENESS_SECONDS`, fail the simulation with the name `guarantee` and the explanation `evidence`.
    """
    deadline = world.clock.now + LIVENESS_SECONDS
    while not condition():
        if world.clock.now > deadline:
            world.fail(guarantee, f"not within {LIVENESS_SECONDS:g} s: {evidence}")
        world.try_on(world.clients[0], Node.probe)
        world.wait(0.5)


def require_service(world: World) -> None:
    """Require that the continuous backup catches up, and that each restore from it is exact or refuses."""
    require_archived(world)
    archive_restores.audit(world)


@contextlib.contextmanager
def losing_nothing(world: World) -> Generator[None]:
    """Wrap a graceful shutdown of all members, and require that every committed command is then archived.

    A loss is tolerated only if a member has compacted its log past the archive's end, and the loss was logged.
    Compaction never waits for the archive, and without a majority the leader cannot take a new backup.
    """
    rafts = [node_parts(node.started).raft_host.raft for node in world.running(world.members)]
    first_line = len(world.trace)
    yield
    archived = world.archive.archived_index()
    needed = world.archive.current.last_command
    is_compacted = any(raft is not None and raft.log.base_index > archived for raft in rafts)
    if is_compacted and any(health.UNARCHIVED in line for line in world.trace[first_line:]):
        world.counts["clean stops that reported a loss"] += 1
    elif archived < needed:
        world.fail("a clean stop loses nothing", f"the archive ends at {archived} of {needed}")


def _start_burst(world: World) -> None:
    for node in world.running([world.rng.choice(world.hosts)]):
        node.start_user(burst, f"burst {world.clock.now}")


async def _take_snapshot(node: Node) -> None:
    await node.started.create_snapshot()


def bucket_outage(world: World) -> None:
    """Make the bucket fail or hang. Writes and log compaction must go on as if there were no archive."""
    _set_conditions(world, world.rng.choice((bucket.DOWN, bucket.HANGING)))
    for _ in range(2):
        world.wait(settings_of(world).segment_seconds)
        load.require_progress(world, "an outage of the bucket")
    archived = world.archive.archived_index()
    for _ in range(WRITES_DURING_OUTAGE):
        world.retry_on("writes never wait for the archive", world.clients[0], Node.probe)
    for node in world.running(world.members):
        world.retry_on("compaction never waits for the archive", node.host, _take_snapshot)
        raft = node_parts(node.started).raft_host.raft
        if raft is None or raft.snapshot is None or raft.snapshot.last_included_index <= archived:
            world.fail(
                "compaction never waits for the archive", f"{node.name} has no snapshot after {archived}"
            )
    world.archive.damages_next_backup = world.rng.random() < 0.8
    world.wait(1.0)


def archiver_failovers(world: World) -> None:
    """Kill, freeze, isolate or restart the leader several times, each time while it waits for the bucket."""
    storage = world.archive.storage
    for _ in range(4):
        _start_burst(world)
        world.wait(0.3)
        world.wait(settings_of(world).segment_seconds + 1.0, lambda: storage.waiting)
        if (leader := world.leader) is None or leader.process is None:
            continue
        fate = world.rng.choice(("kill", "freeze", "isolate", "restart"))
        world.note(f"the archiving leader's fate: {fate}", leader)
        links = [(leader.address, host.address) for host in world.members if fate == "isolate"]
        for link in links:
            world.network.cut(*link)
        if fate == "kill":
            world.kill(leader, power=True)
        elif fate == "freeze":
            leader.process.pause(world.rng.uniform(1, 4))
        elif fate == "restart":
            world.restart(leader)
        world.wait(world.rng.uniform(1, 3))
        for link in links:
            world.network.heal(*link)


def erasure(world: World) -> None:
    """Run `casty erase` twice under traffic, which compacts the log even if it is not archived yet.

    If no faults are being injected, also require that a third erasure archives the log first.
    """
    for _ in range(2):
        _start_burst(world)
        world.wait(world.rng.uniform(0, 1))
        if world.run_admin_command(partial(run_scan, op="erase", seconds=5.0)) is not None:
            world.counts["erasures"] += 1
        world.wait(2.0)
    if world.faults is None:
        _require_flush_before_erasure(world)


def _require_flush_before_erasure(world: World) -> None:
    """Require that an erasure in a healthy cluster archives the entries that it is about to compact."""
    require_archived(world)
    health.become_healthy(world)
    world.healthy_since = math.inf
    require_archived(world)
    world.retry_on("a healthy cluster serves", world.clients[0], Node.probe)
    needed = world.archive.current.last_command
    is_erased = world.run_admin_command(partial(run_scan, op="erase", seconds=5.0)) is not None
    if is_erased and (archived := world.archive.archived_index()) < needed:
        world.fail("an erasure flushes the archive first", f"it ends at {archived}; expected {needed}")


def clean_stop(world: World) -> None:
    """Shut down all members gracefully under traffic, at the same instant or in quick succession."""
    require_archived(world)
    health.become_healthy(world)
    world.healthy_since = math.inf
    _start_burst(world)
    world.wait(world.rng.uniform(0, 0.5))
    world.kept_down += world.members
    members = world.running(world.rng.sample(world.members, len(world.members)))
    interval = world.rng.choice((0.0, 0.0, world.commit_seconds, 0.3))
    with losing_nothing(world):
        for node in members:
            node.leave()
            world.wait(interval)
        world.wait_until(
            "a shutdown finishes", lambda: all(node.process.is_over for node in members), "all members"
        )
    world.bring_up()


def _require_chain_after(world: World, time: float) -> None:
    """Require that the archiving cluster soon uploads a full backup dated after `time` (Unix seconds)."""

    def has_new_chain() -> bool:
        return any(stored.chain.time > 1000 * time for stored in world.archive.owner_chains())

    write_until(world, "a new chain begins every day", has_new_chain, world.archive.timeline.owner.name)
    world.wait(1.0)


def pass_day(world: World) -> None:
    """Move all clocks forward by a little more than a day, and require a new full backup in the archive."""
    world.loses_sessions_until = math.inf
    world.skip_time(DAY_SECONDS + world.rng.uniform(60, 600))
    _require_chain_after(world, world.true_time - 60)


def passing_days(world: World) -> None:
    """Let more days pass than the archive keeps, and require that the expired backups are deleted.

    On some of the days, the bucket forbids deletion.
    """
    days = settings_of(world).days
    health.require_service(world)
    _run_with_wrong_clock(world)
    for _ in range(days + ERASURE_DAYS):
        _set_conditions(world, bucket.Conditions(forbids_deletion=world.rng.random() < 0.3))
        pass_day(world)
    _set_conditions(world, bucket.HEALTHY)
    pass_day(world)

    def overdue() -> list[str]:
        model = world.archive
        oldest = 1000 * (world.true_time - (days + ERASURE_DAYS) * DAY_SECONDS)
        old = [stored for stored in model.chains.values() if stored.chain.time < oldest]
        return [stored.chain.name for stored in old if not model.must_keep(stored)]

    deadline = world.clock.now + LIVENESS_SECONDS
    while names := overdue():
        if world.clock.now > deadline:
            world.fail("deleted data leaves the archive", f"these chains remain: {names}")
        world.wait(0.5)


def _run_with_wrong_clock(world: World) -> None:
    """Set the leader's clock a year ahead for three seconds, then correct it.

    The other members have the right time, so no archived backup may expire as a result.
    """
    health.become_healthy(world)
    world.healthy_since = math.inf
    if world.plan.size > 1 and (leader := world.leader) is not None:
        world.loses_sessions_until = math.inf
        leader.wall_clock_offset += 365 * DAY_SECONDS
        world.wait(3.0)
        leader.wall_clock_offset = world.epoch


def clock_jump(world: World) -> None:
    """Set all members' clocks ahead by more than the backups' retention period, and then correct them.

    The cluster's timestamps never go back, so later changes are dated in the future. The newest backups must
    survive, and a restore to a real time must include the changes made by then, or refuse.
    """
    model = world.archive
    health.require_service(world)
    require_archived(world)
    jump = (settings_of(world).days + ERASURE_DAYS) * DAY_SECONDS
    world.loses_sessions_until = math.inf
    model.first_jump_time = min(model.first_jump_time, 1000 * (world.true_time - CLOCK_ERROR_SECONDS))
    for _ in range(world.rng.choice((1, 2))):
        world.note(f"the clocks of all members jump by {jump:g} s")
        model.clock_lead += jump
        for host in world.members:
            host.wall_clock_offset += jump
        _require_chain_after(world, world.true_time + model.clock_lead - 60)
    for host in world.members:
        host.wall_clock_offset = world.epoch
    world.wait(2.0)
    health.require_service(world)
    time = round(1000 * world.true_time)
    committed = model.current.last_command
    health.require_service(world)
    require_archived(world)
    archive_restores.require_no_stale_state(world, time, committed)

    # Once the true time has caught up, only the archive's own record reveals the jump.
    world.wait(settings_of(world).segment_seconds + 1.0)
    world.skip_time(model.clock_lead)
    model.clock_lead = 0.0
    archive_restores.require_no_stale_state(world, time, committed)


EVENTS = (bucket_outage, archiver_failovers, erasure, clean_stop, passing_days, clock_jump)
