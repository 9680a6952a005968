"""The simulation of applications reaches its features, and repeats itself."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace

import pytest

from casty import Actor, Context
from tests.simulation.apps import events, health, plan, workloads
from tests.simulation.apps.node import Node
from tests.simulation.apps.run import run_seed
from tests.simulation.apps.world import ViolationError, World
from tests.support import ROOT


@pytest.mark.slow
@pytest.mark.timeout(300)  # generous, for busy machines
@pytest.mark.parametrize("seed", range(4))
def test_the_clients_of_a_seed_get_work_done(seed: int) -> None:
    outcome = run_seed(seed)
    if outcome.failure is not None:
        replay = f"replay it with: tools/simulate.py apps {seed}"
        pytest.fail(f"seed {seed}: {outcome.failure}\n{replay}", pytrace=False)
    drawn = plan.draw_plan(seed)
    assert outcome.counts["runs with effect"] > 0
    assert outcome.counts["commands committed"] > 0 or not drawn.has_callback
    if "forwarding" in drawn.work and drawn.has_callback:
        assert outcome.counts["forward: True"] > 0


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_leader_stops_cleanly_when_an_actor_reads_a_bad_block() -> None:
    """[ACTOR-105]"""
    first, *others = plan.draw_plan(94).rounds
    assert first.event == "bad block"
    assert run_seed(94, [each.event for each in others]).failure is None


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_distributed_actors_keep_their_guarantees() -> None:
    """[ACTOR-109, ACTOR-110, ACTOR-111, ACTOR-112, ACTOR-113, ACTOR-114, ACTOR-115, ACTOR-116]"""
    outcome = run_seed(40)
    assert outcome.failure is None
    assert outcome.counts["rooms moved"] > 0


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_readable_indexes_match_their_actors() -> None:
    """[ACTOR-117, ACTOR-118, ACTOR-119, ACTOR-120, ACTOR-121, ACTOR-122]"""
    outcome = run_seed(24)
    assert outcome.failure is None
    assert outcome.counts["indexes audited"] > 0
    assert outcome.counts["articles that stopped a build"] > 0
    assert outcome.counts["stale leaders"] > 0


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_restores_from_the_archive_are_exact() -> None:
    """[ACTOR-124, ACTOR-125, ACTOR-126, ACTOR-127, ACTOR-128, ACTOR-130]"""
    outcome = run_seed(79)
    assert outcome.failure is None
    assert outcome.counts["restores to a time"] > 0
    assert outcome.counts["chains expired"] > 0
    assert outcome.counts["event: mistaken takeover"] > 0


@pytest.fixture
def idle_world() -> Iterator[World]:
    """A running cluster with one member, one client and no workload."""
    world = World(replace(plan.draw_plan(0, plan.PARTS), size=1, clients=1, has_disks=True))
    with health.LogChecker(world):
        try:
            for host in world.hosts:
                world.start(host)
            health.require_service(world)
            yield world
        finally:
            world.end()


class Stuck(Actor[str]):
    """Delays a graceful shutdown until its timeout."""

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        await asyncio.Event().wait()


def test_a_cluster_is_not_healthy_until_a_slow_restart_is_over(idle_world: World) -> None:
    async def delay_shutdown(node: Node) -> None:
        stuck = await node.started.spawn(Stuck)
        await stuck.send("wait")

    [old] = idle_world.running(idle_world.members)
    assert idle_world.try_on(old.host, delay_shutdown) is None
    old.leave()
    health.become_healthy(idle_world)
    [new] = idle_world.running(idle_world.members)
    assert new is not old
    assert new.is_served


def test_an_observer_that_ends_early_is_reported_by_name(idle_world: World) -> None:
    [node] = idle_world.running(idle_world.members)
    node.observers.append(node.start_task(asyncio.sleep(0.1)))
    idle_world.wait(0.2)
    with pytest.raises(ViolationError):
        health.require_calls_finish(idle_world)
    assert idle_world.violation == "observers keep running: these stopped: ['sleep on n1']"


def test_plans_draw_all_users_and_events() -> None:
    plans = [plan.draw_plan(seed) for seed in range(100)]
    assert {name for each in plans for name in each.work} == {*workloads.USERS, *plan.CALLS}
    assert {event for each in plans for event, _ in each.rounds} == set(events.EVENTS)


def test_leaving_parts_out_keeps_the_rest_of_a_plan() -> None:
    whole = plan.draw_plan(1)
    left_out = {whole.work[0], whole.rounds[0].event}
    rest = plan.draw_plan(1, left_out)
    assert rest.work == whole.work[1:]
    assert rest.rounds == tuple(each for each in whole.rounds if each.event not in left_out)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_same_seed_gives_the_same_history() -> None:
    """Two processes with different hash seeds and memory addresses print the same trace."""
    command = [sys.executable, str(ROOT / "tools" / "simulate.py"), "apps", "16"]
    first, second = (
        subprocess.run(
            command, env=os.environ | {"PYTHONHASHSEED": seed}, capture_output=True, text=True, check=True
        ).stdout
        for seed in ("1", "2")
    )
    assert first.count("\n") > 100, "the output contains the trace"
    assert "runs with effect" in first
    assert first == second
    assert first.endswith("no failure\n")
