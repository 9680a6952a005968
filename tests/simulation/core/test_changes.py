"""Tests of how the simulator attributes log entries to requests for membership changes."""

from dataclasses import replace

from casty.raft.events import ChangeRequested, Result, Role
from casty.raft.types import Millis, NodeId
from tests.simulation.core.plan import Plan, draw_plan
from tests.simulation.core.process import Process
from tests.simulation.core.world import World


def calm_plan(seed: int) -> Plan:
    """Return a plan for three servers with no faults."""
    plan = draw_plan(seed)
    options = replace(plan.options, expected_size=3, election_ms=1000, heartbeat_ms=300)
    plan = replace(plan, options=options, memory_only=False, latency=(1, 3), fsync=(1, 3), faults=())
    plan = replace(plan, loss=0.0, duplication=0.0, reordering=0.0, stalls=0.0, resets_every=0, skew=0)
    return replace(plan, extra_first=False, late_starts=50, drain_lag=0, bandwidth=0)


def leader_of(world: World) -> Process:
    """Run the simulation until a leader has committed an entry, and return that leader."""

    def leaders() -> list[Process]:
        return [p for p in world.up() if p.raft.role is Role.LEADER and p.raft.commit_index]

    assert world.schedule.run(world.schedule.now + 100_000, lambda: bool(leaders()))
    return leaders()[0]


def test_a_repeated_request_is_not_blamed_for_the_first() -> None:
    """[MEMBERS-7] A duplicate request is BUSY, and the checker attributes the new entry to the original
    request.
    """
    results = set[Result | None]()
    for seed in range(5):
        world = World(replace(calm_plan(seed), drain_lag=50))
        for host in world.hosts:
            host.start()
        leader = leader_of(world)
        gone = next(host.node_id for host in world.hosts if host is not leader.host)
        event = ChangeRequested(None, remove=frozenset({NodeId(gone)}), timeout=Millis(10_000))
        requests = [world.changes.ask(leader, event)]
        while requests[0].result is None:
            requests.append(world.changes.ask(leader, event))
            world.schedule.run(world.schedule.now + 5)
        assert requests[0].result is Result.DONE
        results |= {request.result for request in requests}
    assert Result.BUSY in results
