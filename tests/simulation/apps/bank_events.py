"""Events that involve the accounts, and the invariants checked afterward.

A committed batch is skipped only if an earlier batch of the same leader was lost. That rarely happens by
chance, so `conflicts` and `refused_batch` provoke it.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import Any, cast

from casty.raft_host.calls.leader_route import PAUSE_SECONDS
from casty.replicated.protocol.job_messages import MARGIN_SECONDS, PREFIX
from casty.replicated.store import keys as store_keys
from casty.replicated.store.state_machine import Store
from casty.serialization.packing import unpack
from tests.replicated.inside import store_of
from tests.simulation.apps import bank_clients, health
from tests.simulation.apps.accounts import ACCOUNTS, BRIEF, CHANGES, RUN_ID, Ask, Charge, Order, Statement
from tests.simulation.apps.engine import REFUSAL_SECONDS
from tests.simulation.apps.jobs import CONCURRENCY
from tests.simulation.apps.node import HEALTHY_TIMEOUT, Node
from tests.simulation.apps.world import LIVENESS_SECONDS, World

BUSY = ("account/x", "account/y")
"""Accounts that only events use, so that no random order closes them."""


def _leaders(world: World) -> list[Node]:
    return world.running([world.leader] if world.leader else [])


def conflicts(world: World) -> None:
    """Make concurrent calls on all nodes while disrupting the leader's pipeline.

    Responses are lost, sessions expire, batches are refused or wait for stalled disks, and leadership moves.
    """
    world.loses_sessions_until = math.inf
    world.drops_responses = True
    rng = world.rng

    async def start_calls(node: Node) -> None:
        bank_clients.start_calls(node, rng)

    for _ in range(12):
        if rng.random() < 0.3:
            for host in world.members:
                host.disk.stalled_until = max(host.disk.stalled_until, world.clock.now + 0.2)
        for leader in _leaders(world):
            if (chance := rng.random()) < 0.4:
                leader.start_task(leader.engine.expire_sessions(rng.randrange(len(world.hosts))))
            elif chance < 0.9:
                leader.engine.refuse_next_batch(partial(bank_clients.start_calls, leader, rng))
            else:
                leader.start_task(leader.started.transfer_leadership(world.name_of(rng.choice(world.members))))
        for node in world.running(rng.choices(world.hosts, k=5)):
            if node in world.running([node.host]):  # a fault may have killed it during the previous wait
                node.start_task(start_calls(node))
            world.wait(rng.choice((0.0, 0.0, world.plan.latency[0])))
        world.wait(rng.choice((0.02, 0.3)))
    world.drops_responses = False
    health.require_service(world)
    health.become_healthy(world)
    world.retry_on("a healthy cluster serves", world.clients[0], _reopen)


async def _reopen(node: Node) -> None:
    """Close and recreate an account in one batch, and require that an observer sees the change.

    The observer queries the account either directly or through another account.
    """
    bank = node.world.bank
    account = f"{BRIEF}-{len(node.world.history.calls)}"
    order = partial(bank_clients.order, node, account, timeout=HEALTHY_TIMEOUT)
    accounts = (f"{account}-first", account)[node.world.rng.randrange(2) :]
    await order("look")
    async with aclosing(node.caller.ref(accounts[0]).observe(Statement(accounts[1:]))) as answers:
        runs = await anext(answers)
        await asyncio.gather(order("look"), order("close"), order("look"))
        while runs != bank.runs_of(accounts):
            runs = await node.check_timeout("an observer", anext(answers), HEALTHY_TIMEOUT)


def refused_batch(world: World) -> None:
    """Refuse a batch while fast timers keep many transactions in flight.

    Once the leader has learned of the refusal, all of its later transactions must commit.
    """
    require_service(world)
    health.become_healthy(world)
    bank = world.bank
    commit_seconds = world.commit_seconds
    fields: dict[str, Any] = {"seconds": PAUSE_SECONDS + 20 * commit_seconds, "interval": commit_seconds / 4}

    async def start_timers(node: Node) -> None:
        await asyncio.gather(*(bank_clients.order(node, each, "hold", 5.0, **fields) for each in BUSY))

    world.try_on(world.clients[0], start_timers)
    world.wait(3 * commit_seconds)
    refusals = world.counts["batches refused"]
    for leader in _leaders(world):
        leader.engine.refuse_next_batch()
    world.wait_until(
        "timers fire", lambda: world.counts["batches refused"] > refusals, "the leader proposed no batch"
    )
    world.wait(2 * REFUSAL_SECONDS)
    first = len(bank.runs)
    # The leader waits for its batches in flight, and then backs off before it runs another transaction.
    world.wait(PAUSE_SECONDS + 10 * commit_seconds)
    runs = list(bank.runs)[first:]
    world.wait(1.0)
    lost = set(runs) - {run.id for run in bank.effects.values()}
    if lost or not runs:
        world.fail("the leader recovers under load", f"{len(lost)} of {len(runs)} later runs did not commit")


def upgrade(world: World) -> None:
    """Deploy a schema change to the accounts, and sometimes roll it back.

    If the old version cannot read the new data, messages fail or wait until the new version returns.
    """
    old = world.features[world.members[0]]
    change = world.rng.choice([each for each in CHANGES if each not in old] or CHANGES)
    if change in old:
        return
    if change == "memo" and world.rng.random() < 0.5:
        world.used_features.add(change)
    is_one_way = change in ("funds", "cents") or change in world.used_features
    if is_one_way and world.faults is not None:
        world.unreadable_until = math.inf  # the members with the new version may be down
    world.roll_out(old | {change}, world.members)
    require_service(world)
    world.counts[f"upgrade: {change}"] += 1
    world.try_on(world.clients[0], _write)
    if not is_one_way or world.rng.random() < 0.5:
        world.counts[f"rollback: {change}"] += 1
        if is_one_way:
            world.unreadable_until = math.inf
        world.roll_out(old, world.members)
        world.try_on(world.clients[0], _write)
        world.wait(2.0)
        if is_one_way or world.rng.random() < 0.8:
            world.roll_out(old | {change}, world.members)
            world.try_on(world.clients[0], _write)
    world.unreadable_until = min(world.unreadable_until, world.clock.now)


async def _write(node: Node) -> None:
    """Write to a long-lived account, through an ask from an account that is not stored.

    The usual accounts may close, which would hide lost data. Every version can run a nonexistent account.
    """
    ask = Ask(BUSY[0], Order("release", "ask"), catches=True)
    await bank_clients.order(node, f"{BRIEF}-first", "close", 5.0, asks=(ask,))


async def _order_many(node: Node, kind: str, jobs: int) -> None:
    """Enqueue, in one transaction, more jobs than the workers can run at once."""
    ask = Ask(BUSY[1], Order(kind, "ask", jobs=jobs), catches=False)
    await bank_clients.order(node, BUSY[0], "look", 5.0, asks=(ask,) * 5 * CONCURRENCY)


def lost_workers(world: World) -> None:
    """Kill, restart, pause or partition a worker that has just taken jobs.

    A pause or partition lasts beyond the jobs' deadlines.
    """
    rng = world.rng
    seconds = Charge.timeout + MARGIN_SECONDS + 0.5
    host = rng.choice(world.worker_hosts)
    fate = rng.choice(("pause", "cut", "kill", "restart"))
    others = [each for each in world.hosts if each is not host]

    for node in world.running(others[-1:]):
        node.start_task(_order_many(node, "look", jobs=rng.choice((1, 2))))
    world.polling_hosts.clear()
    world.wait(3.0, lambda: host in world.polling_hosts)
    world.wait(rng.choice((world.plan.latency[0], world.plan.latency[0], 2 * world.commit_seconds + 0.1)))
    if host.process is None:
        return
    world.note(f"lost worker: {fate}", host)
    links = [(other.address, host.address) for other in others if fate == "cut"]  # its request still arrives
    for source, target in links:
        world.network.cut(source, target)
    if fate == "restart" and (world.plan.has_disks or host in world.clients):
        world.restart(host)
    elif fate == "kill" and (world.plan.has_disks or host in world.clients):
        world.kill(host, power=False)
    elif fate != "cut":
        host.process.pause(seconds)
    for node in world.running(others[-1:]) if rng.random() < 0.7 else ():
        node.start_task(_order_many(node, "cancel", jobs=0))
    world.wait(seconds if fate in ("cut", "pause") else 0.5)
    for source, target in links:
        world.network.heal(source, target)


def prepare_id_checks(world: World) -> Callable[[], None]:
    """Start timers and jobs that will enqueue more jobs, in preparation for a backup.

    Returns a function that sends the same orders with the same idempotency keys on every call. Calling it
    before and after the restore checks that the same cause yields the same job id.
    """
    jobs = 3 * ("jobs" in world.plan.work)
    key = f"key-of-{len(world.bank.runs)}"

    async def start(node: Node) -> None:
        await bank_clients.order(node, BUSY[0], "hold", 5.0, seconds=1.5, interval=0.7, jobs=jobs)
        await _order_many(node, "look", jobs=min(jobs, 1))

    world.try_on(world.clients[-1], start)
    orders = Order("transfer", key, to=BUSY[1], jobs=jobs), Order("hold", key, seconds=0.01, jobs=jobs)

    async def repeat(node: Node) -> None:
        for account, order in zip(BUSY, orders, strict=True):
            await bank_clients.order_once(node, account, order, 5.0)

    def on_any_node() -> None:
        world.try_on(world.rng.choice(world.hosts), repeat)

    return on_any_node


def require_service(world: World) -> None:
    """Stop the faults, and require that the cluster and every account serve requests."""
    health.require_service(world)

    async def probe(node: Node) -> None:
        await asyncio.gather(*(bank_clients.order(node, each, "look", 2.0) for each in ACCOUNTS))

    world.retry_on("a healed cluster runs its actors", world.clients[0], probe)


def require_settled(world: World) -> None:
    """Require that all messages, timers and jobs finish, and that all nodes then see the same accounts."""
    bank = world.bank
    stores = [store_of(node.started) for node in world.running(world.members)]
    _until_done(world, "sent messages, timers and results arrive", lambda: bank.waiting)
    _until_done(world, "the outbox and the queues drain", lambda: [*filter(None, map(_work_in, stores))])
    if bank.total:
        world.fail("money is conserved", f"the total changed by {bank.total}")
    for node in world.running(world.hosts):
        latest = {accounts: bank.runs_of(accounts) for accounts in node.observed}
        world.wait_until("an observer gets the latest reply", partial(node.observed.__eq__, latest), node.name)
        if node.copied is not None:
            world.wait_until("a feed consumer misses no change", partial(_has_latest_copy, node), node.name)
        for account in ACCOUNTS:
            world.retry_on(
                "a healthy cluster serves", node.host, partial(bank_clients.query, account=account, timeout=2.0)
            )
    world.wait_until(
        "members apply all batches", lambda: len({each.revision for each in stores}) == 1, "some are behind"
    )
    if len({b"".join(store.snapshot() or ()) for store in stores}) > 1:
        world.fail("members have equal states", "their snapshots of the replicated actors differ")
    _check_dead_letters(world, stores[0])
    world.counts["runs with effect"] = len(bank.effects)
    world.counts["runs without effect"] = len(bank.runs) - len(bank.effects)
    world.counts.update(f"run: {run.order.kind}" for run in bank.effects.values())
    world.counts.update(bank.counts + bank.jobs.repeated)


def _until_done(world: World, guarantee: str, find_work: Callable[[], object]) -> None:
    """Wait until `find_work` returns nothing, polling because it is too slow to call at every clock step."""
    deadline = world.clock.now + LIVENESS_SECONDS
    while work := find_work():
        if world.clock.now > deadline:
            world.fail(guarantee, f"not within {LIVENESS_SECONDS:g} s: {work}")
        world.wait(0.5)


def _has_latest_copy(node: Node) -> bool:
    latest = {account: state.run for account, state in node.world.bank.states[-1].items() if state.run}
    return {account: run for account, run in (node.copied or {}).items() if run != ""} == latest


def _work_in(store: Store) -> list[object]:
    """Return the store's unfinished work, allowing each failed job one timer for a late report."""
    data = store.data
    queues = store.data.with_prefix(store_keys.actor_key(PREFIX))
    counts = [
        cast("dict[str, int]", unpack(cast("bytes", store_keys.attributes_of(row)["counts"])))
        for _, row in queues
    ]
    failed = sum(each.pop("failed") for each in counts)
    expected = {store_keys.OUTBOX: 0, store_keys.JOBS: 0, store_keys.TIMERS: failed, store_keys.DUE: failed}
    expected[store_keys.PROGRESS] = 0
    left = [(space, data.count(space)) for space, count in expected.items() if data.count(space) != count]
    return [*left, *(each for each in counts if any(each.values()))]


def _check_dead_letters(world: World, store: Store) -> None:
    letters = {key: letter for key, letter in store.data.with_prefix(store_keys.DEAD) if b"hostile/" not in key}
    of_jobs = [letter for key, letter in letters.items() if PREFIX.encode() in key]
    if (count := len(letters) - len(of_jobs)) != len(expected := world.bank.dead_letters):
        world.fail("a failed message becomes a dead letter", f"{count} are stored; expected {expected}")
    world.bank.jobs.check_dead_letters({name for letter in of_jobs for name in RUN_ID.findall(str(letter))})
    world.counts["dead letters of jobs"] = len(of_jobs)
