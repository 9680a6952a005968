"""Simulation events in which a second cluster takes over a backup archive, or tries to write to it.

"Production" is the cluster that the clients use. After each event, it is again the only cluster that may write
to the archive, if necessary through the `take-over` command that its error message recommends.
"""

import math
import re

from casty import DistributedActorSystem
from casty.archive.timelines import OwnerId
from tests.cluster.inside import node_parts
from tests.simulation.apps import archive_restores, bucket, health, new_clusters
from tests.simulation.apps.archive_events import (
    disturb_bucket,
    pass_day,
    require_archived,
    settings_of,
    write_until,
)
from tests.simulation.apps.archive_model import DAY_SECONDS
from tests.simulation.apps.copied_cluster import CopiedCluster
from tests.simulation.apps.world import World

LATE_WRITE_SECONDS = 10.0
"""The time after which the requests of a killed process no longer take effect."""
FORMATION_SECONDS = 6.0
"""Ample time for empty members to form a cluster, if nothing stops them."""


def _advised_owner_ids(systems: list[DistributedActorSystem]) -> list[OwnerId]:
    """Return the ids in the `take-over` commands that members report to `casty status`."""
    owner_ids: list[OwnerId] = []
    for system in systems:
        archiver = node_parts(system).archiver
        assert archiver is not None, "every member has an archive"
        if match := re.search(r"casty backup take-over .+ (\S+)$", archiver.status().error or ""):
            owner_ids.append(OwnerId.parse(match[1]))
    return owner_ids


def _production(world: World) -> list[DistributedActorSystem]:
    return [node.started for node in world.running(world.members)]


def _require_advice(world: World) -> OwnerId:
    """Require that the production cluster soon reports that it may no longer write to its backup archive.

    Return the id in the `take-over` command that the error recommends.
    """
    world.archive.storage.conditions = bucket.HEALTHY
    guarantee = "a cluster reports that the archive is not its own"
    write_until(world, guarantee, lambda: _advised_owner_ids(_production(world)), "no member does")
    return _advised_owner_ids(_production(world))[0]


def _repair(world: World) -> None:
    """Give the backup archive back to the production cluster, as its error's `take-over` command would.

    Require that archiving then resumes, and the error ends, without a restart.
    """
    world.archive.take_over(_require_advice(world))
    require_archived(world)
    world.wait_until(
        "a take-over ends the errors", lambda: not _advised_owner_ids(_production(world)), "some remain"
    )
    world.archive.expects_refusal = False


def archive_restore(world: World) -> None:
    """Destroy all members' disks, and restore a new cluster from the archive with `--take-over`."""
    require_archived(world)
    world.wait(world.rng.uniform(1, 2 * settings_of(world).segment_seconds))
    new_clusters.lose_all_members(world)
    if world.rng.random() < 0.5:
        _require_no_empty_cluster(world)
    first = world.rng.choice(world.members)
    target = archive_restores.choose_recent_target(world)
    restored, history = archive_restores.restore_new_cluster(
        world, target, world.name_of(first), take_over=True
    )
    archive_restores.require_latest_state(world)
    world.go_back(restored.state.last_command, restored.position.revision)
    world.bank.proposed.setdefault(restored.state.revision, [])
    world.archive.current = history
    for host in world.members:
        host.disk.replace()
    first.disk.files = restored.disk
    new_clusters.grow_new_cluster(world, first)
    world.wait(world.rng.uniform(0, 2))
    world.retry_on_leader("a restored cluster can be resumed", new_clusters.resume)


def _require_no_empty_cluster(world: World) -> None:
    """Start the members on empty disks. They must not form a cluster, even if the bucket is lost as well."""
    model = world.archive
    model.storage.conditions = world.rng.choice((bucket.HEALTHY, bucket.DOWN))
    model.expects_refusal = True
    for host in world.members:
        host.disk.replace()
    world.joiners = []
    world.bring_up()
    if world.wait(FORMATION_SECONDS, lambda: world.leader is not None):
        world.fail("no empty cluster forms beside an archive", f"with {model.storage.conditions}")
    world.take_down(world.members)
    model.expects_refusal = False
    model.storage.conditions = bucket.HEALTHY
    world.counts["empty clusters refused"] += 1


def copied_directory(world: World) -> None:
    """Run a second cluster on a copy of the members' files, with the same backup archive.

    It must report that it may not write to the archive, and the original cluster must keep archiving.
    """
    require_archived(world)
    # A follower records its directory id when it starts, and otherwise up to an hour after a take-over.
    for host in world.members:
        world.restart(host)
    health.become_healthy(world)
    require_archived(world)
    disturb_bucket(world)
    copy = CopiedCluster.of_members(world, keeps_inodes=False)
    with copy.running():
        copy.require_writes()
        require_archived(world)
        world.wait_until("a copy reports its refusal", lambda: _advised_owner_ids(copy.systems), "it does not")
        archive_restores.audit(world)


def cloned_volumes(world: World) -> None:
    """Run a second cluster on exact clones of the members' disks, so that both write to one backup archive.

    One of the two must record in the archive that their logs conflict. The original then takes the archive
    back.
    """
    model = world.archive
    require_archived(world)
    health.require_service(world)  # so that the chain ends with entries that no erasure has compacted
    require_archived(world)
    disturb_bucket(world)
    clone = CopiedCluster.of_members(world, keeps_inodes=True)
    model.timeline.clone = clone.history
    model.expects_refusal = True

    def has_conflict() -> bool:
        listing = model.list_archive()
        return listing.has_conflict(listing.current)

    if world.rng.random() < 0.5:
        model.storage.conditions = bucket.DOWN  # so that the clone may be the first to write
    world.wait(world.rng.choice((0.0, 0.0, 3.0)))
    with clone.running():
        clone.require_writes()
        model.storage.conditions = bucket.HEALTHY
        write_until(world, "divergence is a conflict", has_conflict, "none is recorded")
        model.timeline.has_conflict = True
        archive_restores.audit(world)
        if world.rng.random() < 0.5:
            _pass_days_in_conflict(world)
    world.wait(LATE_WRITE_SECONDS)
    _repair(world)


def _pass_days_in_conflict(world: World) -> None:
    """Let more days pass than the retention period, while two clusters are in conflict over the archive.

    Either cluster may upload new backups, but none may be deleted.
    """
    world.loses_sessions_until = math.inf
    for _ in range(settings_of(world).days + 1):
        world.skip_time(DAY_SECONDS + 60)
        health.require_service(world)
        world.wait(3.0)


def mistaken_takeover(world: World) -> None:
    """Let a staging cluster take over the archive by mistake, perhaps for longer than the retention period.

    Production must keep serving, and its last backup must survive. Once production has taken the archive back,
    the staging cluster must report that it can no longer archive.
    """
    model = world.archive
    require_archived(world)
    _require_refused_rehearsal(world)
    disturb_bucket(world)
    replaced = model.timeline
    model.expects_refusal = True
    target = archive_restores.choose_recent_target(world)
    restored, history = archive_restores.restore_new_cluster(world, target, "staging", take_over=True)
    staging = CopiedCluster(world, history, {"staging": restored.disk})
    with staging.running():
        staging.require_writes()
        _require_advice(world)
        replaced.is_outlived = True
        health.require_service(world)
        require_archived(world)
        archive_restores.audit(world)
        if world.rng.random() < 0.5:
            for _ in range(settings_of(world).days + 1):
                pass_day(world)
        _repair(world)
        world.wait_until(
            "a replaced owner reports its refusal", lambda: _advised_owner_ids(staging.systems), "it does not"
        )


def _require_refused_rehearsal(world: World) -> None:
    """Require that a node that was restored without `--take-over` refuses to start on the archive."""
    target = archive_restores.choose_recent_target(world)
    restored, history = archive_restores.restore_new_cluster(world, target, "rehearsal", take_over=False)
    rehearsal = CopiedCluster(world, history, {"rehearsal": restored.disk})
    with rehearsal.running():
        world.wait_until("a start finishes", lambda: rehearsal.start_error or rehearsal.systems, "rehearsal")
    if "casty backup take-over" not in str(rehearsal.start_error):
        world.fail("a restored node needs the archive to start", f"its error is {rehearsal.start_error!r}")


def racing_takeovers(world: World) -> None:
    """Race two restores with `--take-over` while production runs, and require that one of them fails.

    No node is started on the restored data, and production then takes the archive back.
    """
    model = world.archive
    require_archived(world)
    disturb_bucket(world)
    replaced = model.timeline
    model.expects_refusal = True
    target = archive_restores.choose_recent_target(world)

    def rival() -> None:
        archive_restores.restore_new_cluster(world, target, "n1", take_over=True, host=world.add_copied_host())

    archive_restores.require_lost_race(world, target, rival)
    archive_restores.require_latest_state(world)
    _require_advice(world)
    replaced.is_outlived = True
    archive_restores.require_latest_state(world)
    _repair(world)


EVENTS = (archive_restore, copied_directory, cloned_volumes, mistaken_takeover, racing_takeovers)
