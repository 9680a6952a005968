"""Events in which a replicated actor misbehaves (ACTOR-85, ACTOR-86, ACTOR-91). They run without faults."""

import asyncio
import contextlib
import math
from collections.abc import Generator
from functools import partial
from itertools import count, cycle, islice

from casty import ActorFailedError, Client, StoreFullError
from casty.replicated.leader.delivery import MAX_TIMEOUTS
from casty.replicated.protocol.replies import display_error
from casty.replicated.protocol.requests import POISON_MESSAGE, TIME_LIMIT
from casty.replicated.store import keys as store_keys
from tests.replicated.inside import store_of
from tests.simulation.apps import health, load
from tests.simulation.apps.crowd import Count
from tests.simulation.apps.hostile import LIMIT_SECONDS, Peek
from tests.simulation.apps.world import LIVENESS_SECONDS, World

ASKED = ("message", "query")
WAYS = (*ASKED, "timer", "repeating timer", "sent message")
"""The ways in which a message can reach the actor."""

FLOOD = 16
"""The number of looping messages that takes twice as long as the longest bound."""

STEP_LIMITS = 3
"""Extra time limits that each step of other clients may wait, for its turn, batch and commit."""

RECOVERY_SECONDS = 30.0
CRASHES_PER_MEMBER = 3
"""The number of crashes per member that one poison message may cause.

It takes one crash to start the recording, one to name the message, and one to confirm the suspicion.
Members learn of a crash only when the crashed member returns, and each may lead before then, so the bound grows
with the cluster. Smaller clusters get the bound for three members.
"""

FREE_BYTES = 200_000
"""The free space that `full_store` leaves below the store's size limit."""


@contextlib.contextmanager
def _attack(world: World, act: str, way: str, times: int, failure: str | None) -> Generator[int]:
    """Send `times` messages that perform `act` during the block, and yield the number of receiving actors.

    Afterward, each message must have failed with the error type `failure`, or have committed if that is None.
    """
    names = [f"hostile/{world.rng.getrandbits(32)}" for _ in range(world.rng.choice((1, times)))]
    what = f"{times} x '{act}' via {way}, on {len(names)} actors"
    world.note(f"hostile actors do {what}")
    world.counts[f"hostile way: {way}"] += 1
    before = world.counts[f"hostile act: {act}"]

    async def ask(client: Client, name: str) -> None:
        must_fail = failure is not None and way in ASKED
        try:
            await client.ref(name).ask(Peek(act) if way == "query" else [way, act], timeout=LIVENESS_SECONDS)
        except ActorFailedError as error:
            if not must_fail or display_error(str(failure)) not in str(error) or error.effect != "no":
                raise
        else:
            if must_fail:
                world.violate("a hostile message fails", f"one of {what} got a reply")

    async def ask_all(client: Client) -> None:
        await asyncio.gather(*(ask(client, name) for name in islice(cycle(names), times)))

    visitor = load.start_client(world, ask_all)
    try:
        world.wait_until("a hostile message runs", lambda: world.counts[f"hostile act: {act}"] > before, what)
        yield len(names)
        world.wait_until("a hostile message finishes", lambda: visitor.main and visitor.main.done(), what)
        if visitor.main is not None and (error := visitor.main.exception()) is not None:
            world.fail("a hostile message gets its answer", f"{what}: {error!r}")
    finally:
        world.spare.leave()
    letters = times if failure is not None and way not in ASKED else 0
    effects = times if failure is None and way != "query" else 0
    _require_outcome(world, names, effects, [failure] * letters, repeats=way == "repeating timer")
    attempts = world.counts[f"hostile act: {act}"] - before
    if failure == TIME_LIMIT and attempts < letters * MAX_TIMEOUTS:
        world.fail("a stored message gets three attempts", f"{what} got {attempts}")


def _require_outcome(
    world: World, names: list[str], effects: int, letters: list[str | None], *, repeats: bool
) -> None:
    """Wait for `effects` committed acts and dead letters of the types `letters`, then stop the actors."""

    async def check(client: Client) -> None:
        deadline = world.clock.now + LIVENESS_SECONDS - 5.0
        while True:
            acts = sum(await asyncio.gather(*(client.ref(name).ask(Peek()) for name in names)))
            found = [letter for name in names for letter in _dead_letters(world, name)]
            if found == letters and (acts == effects or (repeats and acts > effects > 0)):
                break
            if world.clock.now > deadline or (acts and not effects):
                text = f"{acts} effects and the dead letters {found}; expected {effects} and {letters}"
                world.violate("a message either commits or has no effect", text)
            await asyncio.sleep(0.5)
        await asyncio.gather(*(client.ref(name).ask(["stop"], timeout=LIVENESS_SECONDS) for name in names))

    load.run_client(world, "a hostile actor can be stopped", check)


def _dead_letters(world: World, name: str) -> list[str]:
    """Return the error type of each dead letter of the actor `name`."""
    stores = [store_of(node.started) for node in world.running(world.members)]
    letters = max(stores, key=lambda store: store.revision).data.with_prefix(
        store_keys.prefix_of(store_keys.DEAD, name)
    )
    return [store_keys.DeadLetterRecord.decode(letter).error.partition(":")[0] for _, letter in letters]


def loops(world: World) -> None:
    """Send messages that loop or nearly reach the time limit. Other work must proceed and keep its leases."""
    act = world.rng.choice(("loop", "loop and catch", "be slow"))
    way = world.rng.choice(WAYS)
    times = 1 if way == "repeating timer" else world.rng.choice((2, FLOOD, FLOOD))
    with _attack(world, act, way, times, None if act == "be slow" else TIME_LIMIT) as actors:
        # Receivers of sent messages take turns, and one that stays within the limit is not throttled.
        turns = actors - 1 if (act, way) == ("be slow", "sent message") else 0
        load.require_progress(
            world,
            f"'{act}' as {way}",
            timers_are_late=act == "be slow" and "timer" in way,
            delay=(STEP_LIMITS + turns) * LIMIT_SECONDS,
        )


def crashes(world: World) -> None:
    """Send a message that crashes every process that runs it, and require that it is quarantined.

    A supervisor restarts the crashed processes, immediately or after a delay.
    """
    health.become_healthy(world)
    world.healthy_since = math.inf
    before = world.counts["crashes in a message"]
    restarts_after = world.restarts_after
    world.restarts_after = partial(world.rng.uniform, 0.1, world.rng.choice((0.1, 3.0)))
    with _attack(world, "crash", world.rng.choice(WAYS), 1, POISON_MESSAGE):
        began = world.clock.now
        world.wait_until("a poison message is quarantined", lambda: world.has_quarantined, "no node logged it")
        health.require_service(world)
        if (took := world.clock.now - began) > RECOVERY_SECONDS:
            world.fail("the cluster serves again", f"after {took:.1f} s; expected {RECOVERY_SECONDS:g} s")
    world.restarts_after = restarts_after
    most = CRASHES_PER_MEMBER * max(3, world.plan.size)
    if (ended := world.counts["crashes in a message"] - before) > most:
        world.fail("a poison message causes few crashes", f"{ended} crashes; expected at most {most}")


def unlucky_kills(world: World) -> None:
    """Kill members repeatedly while they handle the same harmless message, which must not be quarantined.

    Ordinary faults never occur in the middle of a message, because code takes no virtual time.
    """
    health.become_healthy(world)
    world.healthy_since = math.inf
    with _attack(world, "be unlucky", "repeating timer", 1, None):
        _kill_during_unlucky_messages(world)

    # Each firing of a timer has its own message id, whereas identical requests share one.
    load.start_client(world, _repeat_unlucky_query)
    try:
        _kill_during_unlucky_messages(world)
    finally:
        world.spare.leave()


async def _repeat_unlucky_query(client: Client) -> None:
    while True:
        await client.ref("hostile/unlucky").ask(Peek("be unlucky"), timeout=LIVENESS_SECONDS)
        await asyncio.sleep(0.3)


def _kill_during_unlucky_messages(world: World) -> None:
    """Kill the member that handles the next unlucky message, three times, and wait for each recovery."""
    for _ in range(3):
        world.is_kill_due = True
        world.wait_until("a harmless message keeps running", lambda: not world.is_kill_due, "it does not run")
        world.wait(0.5)
        health.require_service(world)
        world.wait(3.0)  # until all have heard of the crash, and the message has run since


def full_store(world: World) -> None:
    """Fill the store to one member's size limit. Requests that add no data must still be served."""
    health.become_healthy(world)
    world.healthy_since = math.inf
    world.bank.timers_may_wait = True
    host = world.rng.choice(world.members)
    filler = load.new_name(world)
    counter = load.new_name(world)

    def size() -> int:
        return max(store_of(node.started).data.size for node in world.running(world.members))

    async def fill(client: Client) -> None:
        await client.ref(counter).ask(["add"])
        for rows in count():
            if size() > limit * 9 / 8 + 2 * load.ROW_BYTES:
                world.violate("the store has a limit", f"it takes {size()} bytes; expected about {limit}")
            try:
                await client.ref(filler).ask(["put", rows, load.ROW_BYTES])
            except StoreFullError:
                break
        began = world.clock.now
        answers = await client.ref(counter).ask(["add"]), await client.ref(filler).ask(Count())
        if (took := world.clock.now - began) > 2 * load.step_seconds(world) or answers != (2, rows):
            world.violate(
                "a full store serves non-growing requests", f"{answers} after {took:.3f} s; {rows} rows"
            )
        await client.ref(filler).ask(["clear"])

    limit = world.store_limits[host] = size() + FREE_BYTES
    world.restart(host)
    health.require_service(world)
    world.wait(2.0)  # until it has advertised its limit to the leader
    load.run_client(world, "a full store refuses only growth", fill)
    del world.store_limits[host]
    world.restart(host)
