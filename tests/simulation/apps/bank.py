"""The events that concern the accounts, and what must be true of the accounts afterwards.

A run fails its conditions only if an earlier one of the same leader has had no effect. That is rare, so
`conflicts` and `rush` cause it.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from functools import partial

from casty import OverloadedError
from casty.base.deadlines import OverdueError
from casty.cluster.system import parts_of
from casty.log.requests import SESSIONS, ClientRequest
from casty.raft.types import Millis
from casty.replicated import layout
from casty.replicated.sessions import Done, Limits
from casty.replicated.store import ActorStore, Batch
from casty.values.packing import pack
from tests.simulation.apps import health, tellers
from tests.simulation.apps.accounts import ACCOUNTS, BRIEF, CHANGES
from tests.simulation.apps.node import Node
from tests.simulation.apps.world import SYNC_SECONDS, World

BUSY = ("account/x", "account/y")
"""Only the events use them, so no random order closes them."""

REFUSAL_SECONDS = 0.0004
"""Until the runner learns that the core has refused a batch. It is less than any commit takes."""


async def end_sessions(leader: Node, kept: int = 0) -> None:
    """Ends all sessions but the `kept` ones that were used last, as if many other clients had come."""
    request = ClientRequest(pack(Limits(sessions=kept + 1)), machine=SESSIONS)
    with contextlib.suppress(OverdueError):
        await parts_of(leader.started).raft_host.proposals._append(request, leader.world.clock.now + 1.0)


def _refuse_next_batch(leader: Node, meanwhile: Callable[[], object] = lambda: None) -> None:
    """As the core does while too many bytes are not committed. It takes the next batch again, with the
    calls that begin `meanwhile`."""
    proposals, loop = parts_of(leader.started).raft_host.proposals, leader.process.loop

    def refuse(batch: Batch, time: Millis, done: Done) -> None:
        del vars(proposals)["propose_runs"]
        leader.world.counts["batches refused"] += 1
        loop.call_later(REFUSAL_SECONDS, done, OverloadedError("too much is not committed"))
        meanwhile()

    vars(proposals)["propose_runs"] = refuse


def _leaders(world: World) -> list[Node]:
    return world.running([world.leader] if world.leader else [])


def conflicts(world: World) -> None:
    """All nodes make calls at once. Meanwhile sessions end, batches are refused, and the leader changes."""
    world.forgets_until = math.inf
    rng = world.rng

    async def start_calls(node: Node) -> None:
        tellers.start_calls(node, rng)

    for _ in range(12):
        for leader in _leaders(world):
            if (chance := rng.random()) < 0.5:
                leader.do(end_sessions(leader, rng.randrange(len(world.hosts))))
            elif chance < 0.9:
                _refuse_next_batch(leader, partial(tellers.start_calls, leader, rng))
            else:
                leader.do(leader.started.transfer_leadership(world.name_of(rng.choice(world.members))))
        for node in world.running(rng.choices(world.hosts, k=5)):
            node.do(start_calls(node))
            world.wait(rng.choice((0.0, 0.0, world.plan.latency[0])))
        world.wait(rng.choice((0.02, 0.3)))
    health.require_service(world)
    for exists in (False, True):
        _reopen(world, exists=exists)


def _reopen(world: World, *, exists: bool) -> None:
    """The run that opens or closes an account is refused. Later runs do the opposite, so the leader's state
    looks like the true one again."""
    account, client = f"{BRIEF}-{len(world.history.calls)}", world.clients[0]
    order = partial(tellers.order, caller="reopen", timeout=5.0)
    world.wait(0.5)
    world.attempt(client, partial(order, account=account if exists else BUSY[0], kind="look"))

    def follow(leader: Node) -> None:
        leader.do(order(leader, account=BUSY[0], kind="transfer", to=account))
        if exists:
            leader.do(order(leader, account=account, kind="look"))

    for leader in _leaders(world):
        world.attempt(leader.host, partial(order, account=BUSY[0], kind="look"))  # so that it has a session
        _refuse_next_batch(leader, partial(follow, leader))
    world.attempt(client, partial(order, account=account, kind="close" if exists else "look"))


def rush(world: World) -> None:
    """Fast timers keep many runs in flight. When the leader knows that a batch has failed, all its later
    runs must take effect."""
    require_service(world)
    health.become_healthy(world)
    books, commit_seconds = world.books, 2 * world.plan.latency[1] + SYNC_SECONDS[1]
    fields = {"seconds": 20 * commit_seconds, "interval": commit_seconds / 4}

    async def start_timers(node: Node) -> None:
        await asyncio.gather(*(tellers.order(node, "rush", each, "hold", 5.0, **fields) for each in BUSY))

    world.attempt(world.clients[0], start_timers)
    world.wait(3 * commit_seconds)
    refusals = world.counts["batches refused"]
    for leader in _leaders(world):
        _refuse_next_batch(leader)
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
    write = partial(tellers.order, caller="upgrade", account=BUSY[0], kind="release", timeout=5.0)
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
        await asyncio.gather(*(tellers.order(node, "probe", each, "look", 2.0) for each in ACCOUNTS))

    if "accounts" in world.plan.work:
        world.insist("a healed cluster runs its actors", world.clients[0], probe)


def require_settled(world: World) -> None:
    """After the last call, all messages arrive, all timers fire, and all nodes see the same accounts."""
    if "accounts" not in world.plan.work:
        return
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
    stores = [parts_of(node.started).raft_host.applier.machines.actors for node in world.running(world.members)]
    world.until("the outbox empties", lambda: not any(map(_has_work, stores)), "messages or timers are stored")
    if len({b"".join(store.snapshot()) for store in stores}) > 1:
        world.fail("members have equal states", "their snapshots of the replicated actors differ")
    if (count := stores[0].data.count(layout.DEAD)) != len(books.dead_letters):
        world.fail(
            "a message that fails is a dead letter", f"{count} are stored; expected {books.dead_letters}"
        )
    world.counts["runs with effect"] = len(books.effects)
    world.counts["runs without effect"] = len(books.attempts) - len(books.effects)
    world.counts.update(f"run: {attempt.order.kind}" for attempt in books.effects.values())


def _has_work(store: ActorStore) -> bool:
    return any(store.data.first(space) for space in (layout.OUTBOX, layout.TIMERS, layout.DUE))
