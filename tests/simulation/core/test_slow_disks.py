"""Tests of elections on disks whose writes take about as long as an election timeout."""

from dataclasses import replace
from statistics import median

import pytest

from tests.simulation.core.test_changes import calm_plan
from tests.simulation.core.world import World

SEEDS = range(40)


def seconds_to_the_first_commit(seed: int, fsync: int) -> float:
    """Return the virtual seconds that three servers need to form a cluster if each sync takes `fsync` ms."""
    plan = calm_plan(seed)
    election = plan.options.election_ms
    options = replace(plan.options, heartbeat_ms=election // 3, stalled_ms_max=10 * election)
    world = World(replace(plan, options=options, fsync=(fsync, fsync)))
    for host in world.hosts:
        world.schedule.after(0, host.start)
    world.schedule.run(600_000, lambda: any(p.raft.commit_index for p in world.up()))
    return world.schedule.now / 1000


@pytest.mark.slow
@pytest.mark.parametrize(("fsync", "median_max", "most"), [(1, 3, 10), (900, 15, 60), (1100, 30, 120)])
def test_a_cluster_forms_on_slow_disks(fsync: int, median_max: float, most: float) -> None:
    """[ELECT-5] Elections finish on slow disks, because a candidate does not time out while writing
    its vote.
    """
    times = sorted(seconds_to_the_first_commit(seed, fsync) for seed in SEEDS)
    assert (median(times) <= median_max, times[-1] <= most) == (True, True), times
