"""The events that concern the accounts, and what must be true of the accounts afterwards.

A batch has no effect only if an earlier one of the same leader has had none. That is rare, so `conflicts` and
`rush` cause it.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import aclosing
from functools import partial

from casty.cluster.system import parts_of
from casty.replicated import layout
from casty.replicated.store import Store
from tests.simulation.apps import health, tellers
from tests.simulation.apps.accounts import ACCOUNTS, BRIEF, CHANGES, Statement
from tests.simulation.apps.engine import REFUSAL_SECONDS
from tests.simulation.apps.node import ENOUGH_SECONDS, Node
from tests.simulation.apps.world import World

BUSY = ("account/x", "account/y")
"""Only the events use them, so no random order closes them."""


def _leaders(world: World) -> list[Node]:
    return world.running([world.leader] if world.leader else [])


def conflicts(world: World) -> None:
    """All nodes make calls at once. Meanwhile answers are lost, sessions end, batches are refused or wait for
    the disks, and the leader changes."""
    world.forgets_until = math.inf
    world.loses_answers = True
    rng = world.rng

    async def start_calls(node: Node) -> None:
        tellers.start_calls(node, rng)

    for _ in range(12):
        if rng.random() < 0.3:
            for host in world.members:
                host.disk.stalled_until = max(host.disk.stalled_until, world.clock.now + 0.2)
        for leader in _leaders(world):
            if (chance := rng.random()) < 0.4:
                leader.do(leader.engine.end_sessions(rng.randrange(len(world.hosts))))
            elif chance < 0.9:
                leader.engine.refuse_next_batch(partial(tellers.start_calls, leader, rng))
            else:
                leader.do(leader.started.transfer_leadership(world.name_of(rng.choice(world.members))))
        for node in world.running(rng.choices(world.hosts, k=5)):
            node.do(start_calls(node))
            world.wait(rng.choice((0.0, 0.0, world.plan.latency[0])))
        world.wait(rng.choice((0.02, 0.3)))
    world.loses_answers = False
    health.require_service(world)
    health.become_healthy(world)
    world.insist("a healthy cluster serves", world.clients[0], _reopen)


async def _reopen(node: Node) -> None:
    """An account closes and opens again in one batch. Its observer must notice that."""
    books, account = node.world.books, f"{BRIEF}-{len(node.world.history.calls)}"
    order = partial(tellers.order, node, account, timeout=ENOUGH_SECONDS)
    await order("look")
    async with aclosing(node.caller.ref(account).observe(Statement())) as answers:
        run = await anext(answers)
        await asyncio.gather(order("look"), order("close"), order("look"))
        while run != books.states[account][-1].run:
            run = await node.in_time("an observer", anext(answers), ENOUGH_SECONDS)


def rush(world: World) -> None:
    """Fast timers keep many runs in flight. When the leader knows that a batch has failed, all its later
    runs must take effect."""
    require_service(world)
    health.become_healthy(world)
    books, commit_seconds = world.books, world.commit_seconds
    fields = {"seconds": 20 * commit_seconds, "interval": commit_seconds / 4}

    async def start_timers(node: Node) -> None:
        await asyncio.gather(*(tellers.order(node, each, "hold", 5.0, **fields) for each in BUSY))

    world.attempt(world.clients[0], start_timers)
    world.wait(3 * commit_seconds)
    refusals = world.counts["batches refused"]
    for leader in _leaders(world):
        leader.engine.refuse_next_batch()
    world.until("timers fire", lambda: world.counts["batches refused"] > refusals, "the leader has no batch")
    world.wait(2 * REFUSAL_SECONDS)
    first = len(books.attempts)
    world.wait(10 * commit_seconds)
    runs = list(books.attempts)[first:]
    world.wait(1.0)
    lost = set(runs) - {attempt.id for attempt in books.effects.values()}
    if lost or not runs:
        world.fail("the leader recovers under load", f"{len(lost)} of {len(runs)} later runs have no effect")


def upgrade(world: World) -> None:
    """Deploys a version with other shapes, and may roll it back. If the old version cannot read the new
    shapes, messages fail or wait until the new one is back."""
    old = world.features[world.members[0]]
    change = world.rng.choice([each for each in CHANGES if each not in old] or CHANGES)
    if change in old:
        return
    if change == "memo" and world.rng.random() < 0.5:
        world.used_features.add(change)
    is_one_way = change in ("funds", "cents") or change in world.used_features
    if is_one_way and world.faults is not None:
        world.unreadable_until = math.inf  # the members with the new version may be away
    world.roll_out(old | {change}, world.members)
    require_service(world)
    world.counts[f"upgrade: {change}"] += 1
    write = partial(tellers.order, account=BUSY[0], kind="release", timeout=5.0)
    world.attempt(world.clients[0], write)  # the other accounts may close, which hides a loss
    if not is_one_way or world.rng.random() < 0.5:
        world.counts[f"rollback: {change}"] += 1
        if is_one_way:
            world.unreadable_until = math.inf
        world.roll_out(old, world.members)
        world.attempt(world.clients[0], write)
        world.wait(2.0)
        if is_one_way or world.rng.random() < 0.8:
            world.roll_out(old | {change}, world.members)
            world.attempt(world.clients[0], write)
    world.unreadable_until = min(world.unreadable_until, world.clock.now)


def require_service(world: World) -> None:
    """Ends the faults. Then each account must take an order."""
    health.require_service(world)

    async def probe(node: Node) -> None:
        await asyncio.gather(*(tellers.order(node, each, "look", 2.0) for each in ACCOUNTS))

    world.insist("a healed cluster runs its actors", world.clients[0], probe)


def require_settled(world: World) -> None:
    """After the last call, all messages arrive, all timers fire, and all nodes see the same accounts."""
    books = world.books
    world.until("sent messages and timers arrive", lambda: not books.waiting, books.waiting)
    if books.total:
        world.fail("the total is constant", f"it has changed by {books.total}")
    for node in world.running(world.hosts):
        latest = {account: books.states[account][-1].run for account in node.observed}
        world.until("an observer gets the latest answer", partial(node.observed.__eq__, latest), node.name)
        for account in ACCOUNTS:
            world.insist(
                "a healthy cluster serves", node.host, partial(tellers.query, account=account, timeout=2.0)
            )
    stores = [parts_of(node.started).replicas.store for node in world.running(world.members)]
    world.until("the outbox empties", lambda: not any(map(_has_work, stores)), "messages or timers are stored")
    world.until(
        "members apply all batches", lambda: len({each.stamp for each in stores}) == 1, "some are behind"
    )
    if len({b"".join(store.snapshot() or ()) for store in stores}) > 1:
        world.fail("members have equal states", "their snapshots of the replicated actors differ")
    if (count := stores[0].data.count(layout.DEAD)) != len(books.dead_letters):
        world.fail(
            "a message that fails is a dead letter", f"{count} are stored; expected {books.dead_letters}"
        )
    world.counts["runs with effect"] = len(books.effects)
    world.counts["runs without effect"] = len(books.attempts) - len(books.effects)
    world.counts.update(f"run: {attempt.order.kind}" for attempt in books.effects.values())


def _has_work(store: Store) -> bool:
    return any(store.data.first(space) for space in (layout.OUTBOX, layout.TIMERS, layout.DUE))
