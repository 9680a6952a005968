"""One seed, from its plan to its verdict."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass

from casty.testing.sim.faults import Faults
from tests.simulation.nodes.cluster import Cluster, Listener
from tests.simulation.nodes.plan import Plan, draw_plan
from tests.simulation.nodes.quiet import Quiet

INSPECT_SECONDS = 0.5
HEAL_SECONDS = 20.0
"""When all is well again, until all nodes are ready: dead connections are noticed within 6 s, and dialled again
within 5."""
CALM_SECONDS = 2.0
NOTICE_SECONDS = 7.0
"""After so long, no node warns of a connection that a fault has broken."""
LEAVE_SECONDS = 20.0
CHANGE_SECONDS = 4.0
"""After so long, no change of the members is open that a user has requested."""


@dataclass(frozen=True, slots=True)
class Outcome:
    seed: int
    failure: str | None
    virtual_seconds: float
    counts: Counter[str]
    trace: list[str]


def run_seed(seed: int) -> Outcome:
    """Runs one seed. A failure of the nodes is returned in the outcome, not raised."""
    return run_plan(draw_plan(seed))


def run_plan(plan: Plan) -> Outcome:
    cluster = Cluster(plan)
    with Listener(cluster):
        try:
            _live_through(cluster)
        finally:
            cluster.end()
    counts = cluster.history.counts
    counts["events"] = cluster.clock.happened
    counts["commands committed"] = len(cluster.history.order)
    broken = cluster.history.broken
    return Outcome(plan.seed, str(broken) if broken else None, cluster.clock.now, counts, cluster.trace)


def _live_through(cluster: Cluster) -> None:
    plan = cluster.plan
    faults = Faults(cluster, plan.seed, plan.faults, plan.fault_every, plan.fault_seconds)
    faults.counts = cluster.history.counts
    for host in cluster.hosts:
        cluster.start(host)
    faults.start()
    if _pass(cluster, cluster.plan.seconds):
        return
    faults.stop()
    history = cluster.history
    awake = [host.process.loop.free_at for host in cluster.hosts if host.process is not None]
    healed = max(cluster.clock.now, *awake)  # pauses end by themselves
    restoring = _restore_members(cluster) if cluster.has_changes else None
    if history.broken is not None or not _all_apply(cluster, len(history.order) + 1):
        return
    history.is_calm = True
    if _pass(cluster, CALM_SECONDS) or not _all_apply(cluster, history.acknowledged):
        return
    history.is_calm = False
    if _pass(cluster, max(0.0, healed + NOTICE_SECONDS - cluster.clock.now)):
        return
    if restoring is not None:
        restoring.cancel()
    cluster.is_well = True
    if Quiet(cluster, lambda seconds: _pass(cluster, seconds)).run():
        _leave(cluster)


def _pass(cluster: Cluster, seconds: float) -> bool:
    """Lets time pass; returns whether something broke."""
    until = cluster.clock.now + seconds
    while cluster.clock.now < until and cluster.history.broken is None:
        cluster.clock.run(
            min(until, cluster.clock.now + INSPECT_SECONDS), lambda: cluster.history.broken is not None
        )
        cluster.inspect()
    return cluster.history.broken is not None


def _restore_members(cluster: Cluster) -> asyncio.Task[None] | None:
    """Begins to make all members voters again. Returns None if that does not succeed soon."""
    cluster.has_changes = False
    for member in cluster.programs.values():
        member.changes_members = False
    if _pass(cluster, CHANGE_SECONDS):
        return None
    member = cluster.programs[cluster.hosts[0]]
    task = member.do(member.restore_members())
    until = cluster.clock.now + HEAL_SECONDS
    while not member.has_restored_members and cluster.clock.now < until:
        if _pass(cluster, INSPECT_SECONDS):
            return None
    if not member.has_restored_members:
        text = f"{member.name} could not make voters of all nodes in {HEAL_SECONDS:g} s"
        cluster.history.violate("a healed cluster changes its members", text)
        return None
    return task


def _all_apply(cluster: Cluster, count: int) -> bool:
    """Every member comes to have so many commands in time, now that nothing is wrong."""
    until = cluster.clock.now + HEAL_SECONDS
    while cluster.clock.now < until:
        if _pass(cluster, INSPECT_SECONDS):
            return False
        members = [cluster.programs.get(host) for host in cluster.hosts[: cluster.plan.size]]
        if all(member is not None and len(member.replica.state) >= count for member in members):
            return True
    behind = {host.address: len(member.replica.state) for host, member in cluster.programs.items()}
    text = f"{behind} commands are applied after {HEAL_SECONDS:g} s; expected {count}"
    cluster.history.violate("a healed cluster makes progress", text)
    return False


def _leave(cluster: Cluster) -> None:
    """All end in order, one after the other."""
    cluster.restarts_after = None
    for host, member in list(cluster.programs.items()):
        if sum(not each.is_guest for each in cluster.programs.values()) <= cluster.plan.size // 2:
            cluster.is_well = False  # a leader without a majority says so
        member.leave()
        if cluster.clock.run(cluster.clock.now + LEAVE_SECONDS, lambda host=host: host.process is None):  # type: ignore[misc]
            continue
        left = ", ".join(cluster.history.open_calls)
        cluster.history.violate(
            "a shutdown ends", f"{member.name} has not left in {LEAVE_SECONDS} s; open: {left}"
        )
        return
    cluster.inspect()
