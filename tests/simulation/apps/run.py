"""Run the application simulation for one seed and report the result."""

import contextlib
import math
from collections.abc import Collection

from casty.testing.sim.faults import Faults
from tests.simulation import Outcome
from tests.simulation.apps import archive_events, article_events, bank_events, health, paging, room_events
from tests.simulation.apps.application import LEASE_SECONDS
from tests.simulation.apps.events import EVENTS
from tests.simulation.apps.plan import HARMLESS, PAGING_EVENTS, Round, draw_plan
from tests.simulation.apps.world import ViolationError, World


def run_seed(seed: int, without: Collection[str] = (), *, traced: bool = False) -> Outcome:
    """Simulate one seed. A violation is returned in the outcome rather than raised."""
    world = World(draw_plan(seed, without))
    world.note(str(world.plan))
    with (
        health.LogChecker(world),
        paging.tiny_sizes(world.plan.paging),
        archive_events.short_intervals(world.plan.archive),
    ):
        try:
            with contextlib.suppress(ViolationError):
                _simulate(world)
            violation = world.violation  # read it now, because the teardown interrupts calls
        finally:
            world.end()
    world.counts["commands committed"] = len(world.commands.applied)
    verdict = "no failure" if violation is None else violation[:200]
    return Outcome(
        verdict, violation, round(1000 * world.clock.now), world.counts, world.trace if traced else ()
    )


def _simulate(world: World) -> None:
    """Start the cluster, run the plan's events, and make the final checks."""
    for host in world.hosts:
        world.start(host)
    health.require_service(world)
    if "articles" in world.plan.work:
        article_events.begin(world)
    world.wait(3.0 if world.plan.has_firewalls else 1.0)
    sizes = health.sizes(world)
    world.healthy_since = world.clock.now
    world.is_working = True
    for node in world.running(world.hosts):
        node.start_users()
    world.wait(1.0)
    for number, each in enumerate(world.plan.rounds):
        _run_round(world, each, number)
    health.become_healthy(world)
    health.require_singleton(world, world.members)
    health.require_time_passes(world)
    health.require_calls_finish(world)
    if "rooms" in world.plan.work:
        room_events.require_service(world)
    if "articles" in world.plan.work:
        article_events.require_service(world)
        article_events.require_nothing_left(world)
    health.require_equal_states(world)
    bank_events.require_settled(world)
    health.require_status(world, down=[])
    health.require_one_connection(world)
    health.require_no_leaks(world, sizes)
    with contextlib.nullcontext() if world.plan.archive is None else archive_events.losing_nothing(world):
        health.require_clean_shutdown(world)


def _run_round(world: World, round_: Round, number: int) -> None:
    """Run one event with its faults, and require that the cluster serves again afterward."""
    event, kinds = round_
    if event in PAGING_EVENTS:
        health.become_healthy(world)
    elif event in HARMLESS and not kinds:
        health.become_healthy(world)
        world.wait(LEASE_SECONDS)  # from now on, losing a lease is a violation
    else:
        world.healthy_since = math.inf
    if kinds:
        every = world.rng.choice((0.5, 2.0))
        length = world.rng.choice((0.5, 2.0))
        world.faults = Faults(world, f"{world.plan.seed} {number}", kinds, every, length)
        world.faults.counts = world.counts
        world.faults.start()
        world.wait(world.rng.uniform(0, 3))
    if world.plan.archive is not None:
        archive_events.disturb_bucket(world)
    world.note(f"=== {event}")
    world.counts[f"event: {event}"] += 1
    EVENTS[event](world)
    bank_events.require_service(world)
    if "rooms" in world.plan.work:
        room_events.require_service(world)
    if "articles" in world.plan.work:
        article_events.require_service(world)
    if world.plan.archive is not None:
        archive_events.require_service(world)
    world.slow_until = min(world.slow_until, world.clock.now)
    world.loses_sessions_until = min(world.loses_sessions_until, world.clock.now)
