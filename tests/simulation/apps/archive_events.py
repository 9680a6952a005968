"""Events that involve the archive, and the checks that archiving keeps up."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Generator
from functools import partial
from unittest.mock import patch

from casty.archive import archiver
from casty.cli.admin.progress import run_scan
from tests.cluster.inside import node_parts
from tests.simulation.apps import archive_restores, bucket, health, load, new_clusters
from tests.simulation.apps.archive_model import DAY_SECONDS
from tests.simulation.apps.copied_cluster import CopiedCluster
from tests.simulation.apps.histories import CommittedHistory
from tests.simulation.apps.node import Node
from tests.simulation.apps.plan import Archive
from tests.simulation.apps.workloads import burst
from tests.simulation.apps.world import LIVENESS_SECONDS, World

ERASURE_DAYS = 2
"""Deleted data leaves the archive at most this many days after `archive_days`."""
LATE_WRITE_SECONDS = 10.0
"""The time after which the requests of a killed process no longer take effect."""
WRITES_DURING_OUTAGE = 25
"""More entries than most seeds keep after a snapshot, so that the outage leaves a hole."""


@contextlib.contextmanager
def short_intervals(settings: Archive | None) -> Generator[None]:
    """Shorten the interval between parts, which users cannot set, so that a short run has many of them."""
    with contextlib.ExitStack() as patches:
        if settings is not None:
            patches.enter_context(patch.object(archiver, "SEGMENT_SECONDS", settings.part_seconds))
        yield


def _settings(world: World) -> Archive:
    assert world.plan.archive is not None, "only seeds with an archive have these events"
    return world.plan.archive


def _set_conditions(world: World, conditions: bucket.Conditions) -> None:
    world.archive.storage.conditions = conditions
    world.note(f"the bucket has {conditions}")


def disturb_bucket(world: World) -> None:
    """Make the archive's simulated object storage healthy, slow or flaky, chosen at random."""
    world.archive.damages_next_backup = False
    _set_conditions(world, world.rng.choice((bucket.HEALTHY, bucket.SLOW, bucket.FLAKY, bucket.FLAKY)))


def require_archived(world: World, history: CommittedHistory | None = None) -> None:
    """Repair the bucket, and require that it soon holds all commands that a cluster has committed so far."""
    model = world.archive
    history = history or model.current
    model.storage.conditions = bucket.HEALTHY
    needed = history.last_command
    deadline = world.clock.now + LIVENESS_SECONDS
    while (archived := model.archived_index(history)) < needed:
        if world.clock.now > deadline:
            world.fail("archiving resumes", f"{history.name} is archived up to {archived}; expected {needed}")
        world.wait(0.25)


def require_service(world: World) -> None:
    """Require that the archive catches up, and that restores from it are exact."""
    require_archived(world)
    archive_restores.audit(world)


def require_nothing_lost(world: World) -> None:
    """Require that the archive of a cluster that has shut down gracefully holds all of its commands."""
    history = world.archive.current
    if (archived := world.archive.archived_index(history)) < history.last_command:
        world.fail("a clean stop loses nothing", f"the archive ends at {archived} of {history.last_command}")


def _start_burst(world: World) -> None:
    for node in world.running([world.rng.choice(world.hosts)]):
        node.start_user(burst, f"burst {world.clock.now}")


async def _take_snapshot(node: Node) -> None:
    await node.started.create_snapshot()


def bucket_outage(world: World) -> None:
    """Make the bucket fail or hang. Writes and log compaction must go on as if there were no archive."""
    _set_conditions(world, world.rng.choice((bucket.DOWN, bucket.HANGING)))
    for _ in range(2):
        world.wait(_settings(world).part_seconds)
        load.require_progress(world, "an outage of the bucket")
    archived = world.archive.archived_index(world.archive.current)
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
        world.wait(_settings(world).part_seconds + 1.0, lambda: storage.waiting)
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
    """Erase deleted data, which compacts the log whether or not it has been archived."""
    for _ in range(2):
        _start_burst(world)
        world.wait(world.rng.uniform(0, 1))
        if world.run_admin_command(partial(run_scan, op="erase", seconds=5.0)) is not None:
            world.counts["erasures"] += 1
        world.wait(2.0)


def clean_stop(world: World) -> None:
    """Shut down all members gracefully under traffic, at the same instant or in quick succession."""
    require_archived(world)
    health.become_healthy(world)
    world.healthy_since = math.inf
    _start_burst(world)
    world.wait(world.rng.uniform(0, 0.5))
    world.kept_down += world.members
    members = world.running(world.rng.sample(world.members, len(world.members)))
    rafts = [node_parts(node.started).raft_host.raft for node in members]
    first_line = len(world.trace)
    interval = world.rng.choice((0.0, 0.0, world.commit_seconds, 0.3))
    for node in members:
        node.leave()
        world.wait(interval)
    world.wait_until(
        "a shutdown finishes", lambda: all(node.process.is_over for node in members), "all members"
    )
    # Compaction never waits for the archive, and without a majority the leader cannot begin another chain.
    archived = world.archive.archived_index(world.archive.current)
    is_compacted = any(raft is not None and raft.log.base_index > archived for raft in rafts)
    if is_compacted and any(health.UNARCHIVED in line for line in world.trace[first_line:]):
        world.counts["clean stops that reported a loss"] += 1
    else:
        require_nothing_lost(world)
    world.bring_up()


def _pass_day(world: World, histories: list[CommittedHistory]) -> None:
    """Move all clocks forward by a little more than a day, and require a new chain for each history."""
    world.loses_sessions_until = math.inf
    world.skip_time(DAY_SECONDS + world.rng.uniform(60, 600))
    today = 1000 * (world.true_time - 60)

    def is_backed_up(history: CommittedHistory) -> bool:
        return any(stored.chain.time > today for stored in world.archive.chains_of(history))

    deadline = world.clock.now + LIVENESS_SECONDS
    while late := [history.name for history in histories if not is_backed_up(history)]:
        if world.clock.now > deadline:
            world.fail("a new chain begins every day", f"there is none for {late}")
        world.try_on(world.clients[0], Node.probe)
        world.wait(0.5)
    world.wait(1.0)


def passing_days(world: World) -> None:
    """Let more days pass than the archive keeps. On some of them, the bucket forbids deletion."""
    days = _settings(world).days
    health.require_service(world)
    _run_with_wrong_clock(world)
    for _ in range(days + ERASURE_DAYS):
        _set_conditions(world, bucket.Conditions(forbids_deletion=world.rng.random() < 0.3))
        _pass_day(world, [world.archive.current])
    _set_conditions(world, bucket.HEALTHY)
    _pass_day(world, [world.archive.current])

    def overdue() -> list[str]:
        own = [stored.chain for stored in world.archive.chains_of(world.archive.current)]
        oldest = 1000 * (world.true_time - (days + ERASURE_DAYS) * DAY_SECONDS)
        owner_since = world.archive.list_archive().current.start_time
        return [chain.name for chain in own if owner_since <= chain.time < oldest]

    deadline = world.clock.now + LIVENESS_SECONDS
    while names := overdue():
        if world.clock.now > deadline:
            world.fail("deleted data leaves the archive", f"these chains remain: {names}")
        world.wait(0.5)


def _run_with_wrong_clock(world: World) -> None:
    """Set the leader's clock a year ahead for a while. The majority knows better, so nothing may expire."""
    health.become_healthy(world)
    world.healthy_since = math.inf
    if world.plan.size > 1 and (leader := world.leader) is not None:
        world.loses_sessions_until = math.inf
        leader.wall_clock_offset += 365 * DAY_SECONDS
        world.wait(3.0)
        leader.wall_clock_offset = world.epoch


def copied_directory(world: World) -> None:
    """Run a clone of the cluster beside the original. One must record a conflict, which a take-over ends."""
    require_archived(world)
    health.require_service(world)  # so that the chain ends with entries that no erasure has compacted
    require_archived(world)
    disturb_bucket(world)
    copy = CopiedCluster(world)
    try:
        world.wait(world.rng.choice((0.0, 0.0, 3.0)))
        copy.start()
        world.wait_until("a copied cluster serves", lambda: copy.writes > 3, copy.history.name)
        _require_conflict(world)
    finally:
        copy.kill()
    world.wait(LATE_WRITE_SECONDS)
    _repair_conflict(world)


def _require_conflict(world: World) -> None:
    _set_conditions(world, bucket.HEALTHY)
    deadline = world.clock.now + LIVENESS_SECONDS
    while not (listing := world.archive.list_archive()).has_conflict(listing.current):
        if world.clock.now > deadline:
            world.fail("divergence is a conflict", f"none is recorded in {listing}")
        world.try_on(world.clients[0], Node.probe)
        world.wait(0.5)


def _repair_conflict(world: World) -> None:
    """Give the archive to the original, and delete its chains from before then once it has a new one."""
    model = world.archive
    listing = model.list_archive()
    ambiguous = listing.chains_of(listing.current)
    model.take_over(bytes.fromhex(ambiguous[0].cluster))
    deadline = world.clock.now + LIVENESS_SECONDS
    while all(stored.chain in listing.chains for stored in model.chains_of(model.current)):
        if world.clock.now > deadline:
            world.fail("a take-over resumes archiving", f"{model.current.name} has no new chain")
        world.try_on(world.clients[0], Node.probe)
        world.wait(0.5)
    for chain in ambiguous:
        model.chains.pop(chain.name, None)
        model.storage.contents.remove(chain.name)


def archive_restore(world: World) -> None:
    """Lose all members, and start a new cluster from the archive as of a recent time or its end."""
    require_archived(world)
    world.wait(world.rng.uniform(1, 2 * _settings(world).part_seconds))
    new_clusters.lose_all_members(world)
    first = world.rng.choice(world.members)
    restored = archive_restores.restore_current_history(world, world.name_of(first))
    world.go_back(restored.state.last_command, restored.position.revision)
    world.bank.proposed.setdefault(restored.state.revision, [])
    world.archive.begin_history(restored.snapshot_data)
    for host in world.members:
        host.disk.replace()
    first.disk.files = restored.disk
    new_clusters.grow_new_cluster(world, first)
    world.wait(world.rng.uniform(0, 2))
    world.retry_on_leader("a restored cluster can be resumed", new_clusters.resume)


EVENTS = (
    *(bucket_outage, archiver_failovers, erasure, clean_stop),
    *(passing_days, copied_directory, archive_restore),
)
