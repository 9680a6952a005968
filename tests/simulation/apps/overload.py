"""Open-loop clients, which keep calling at a fixed rate however slowly the cluster answers (ACTOR-99)."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable

from casty import CastyError, Client, OverloadedError
from tests.simulation.apps.crowd import WORK_SECONDS, Report
from tests.simulation.apps.load import new_name, run_client, step_seconds
from tests.simulation.apps.world import World

GUARANTEE = "ACTOR-99"
WORK_STEPS = 5
"""Expensive requests saturate the leader with fewer calls, which keeps the simulation cheap."""
CAPACITY = 1 / (WORK_STEPS * WORK_SECONDS)
GOODPUT_MIN = 0.7
UNKNOWN_MAX = 0.02


def overload(world: World) -> None:
    """Offer messages or queries at a multiple of the leader's capacity."""
    offer = world.rng.choice((_offer_messages, _offer_messages, _offer_queries))
    run_client(world, GUARANTEE, lambda client: offer(world, client))


async def _offer_messages(world: World, client: Client) -> None:
    actor = client.ref(new_name(world))
    await actor.ask(["look"])
    outcomes = await _open_loop(
        world, lambda number, timeout: actor.ask(["mark", number, WORK_STEPS], timeout=timeout)
    )
    marked = set(await actor.ask(["marks"]))
    for number, outcome in enumerate(outcomes):
        has_effect = number in marked
        if outcome != "timed out" and has_effect != (outcome == "answered"):
            world.violate(GUARANTEE, f"message {number} was {outcome}, but has_effect is {has_effect}")
    await actor.ask(["stop"])


async def _offer_queries(world: World, client: Client) -> None:
    actor = client.ref(new_name(world))
    await client.wait_ready()
    await _open_loop(world, lambda number, timeout: actor.ask(Report(number, 0, WORK_STEPS), timeout=timeout))


async def _open_loop(world: World, call: Callable[[int, float], Awaitable[object]]) -> list[str]:
    """Make numbered calls on a fixed schedule, check the goodput, and return the outcome of each call."""
    rate = world.rng.choice((2, 3)) * CAPACITY
    timeout = 4 * step_seconds(world)

    async def outcome_of(number: int) -> str:
        await asyncio.sleep(number / rate)
        try:
            await call(number, timeout)
        except OverloadedError:
            return "shed"
        except CastyError:
            return "timed out"
        return "answered"

    outcomes = await asyncio.gather(*map(outcome_of, range(int(3 * timeout * rate))))
    # The queue is still filling during the first half, when even a leader that never sheds answers calls.
    steady = Counter(outcomes[len(outcomes) // 2 :])
    goodput = rate * steady["answered"] / steady.total()
    summary = f"{rate:.0f} calls/s at a capacity of {CAPACITY:.0f}/s: goodput {goodput:.0f}/s, {dict(steady)}"
    world.note(summary)
    world.counts["overload: shed calls"] += outcomes.count("shed")
    if goodput < GOODPUT_MIN * CAPACITY or steady["timed out"] > UNKNOWN_MAX * steady.total():
        world.violate(GUARANTEE, summary)
    return outcomes
