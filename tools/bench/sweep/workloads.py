"""The workloads of the sweep. Each takes a site and some orders, and does one item of each row per order."""

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, aclosing, closing
from typing import Any, Final, NamedTuple

from bench.sweep.app import (
    Approve,
    Bill,
    Charge,
    Defer,
    FindKey,
    FindRow,
    Order,
    Parcel,
    Till,
    Total,
    Watcher,
    charge,
)
from bench.sweep.sites import IN_FLIGHT, TIMEOUT_SECONDS, Site
from bench.tpcc.checks import CheckFailedError
from casty import ActorRef, Changed, DistributedActorSystem, Presence, Terminated
from casty.workflow import GetOutcome

type Orders = Sequence[Order]


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise CheckFailedError(f"wrong {what}: {found!r:.200}; expected {expected!r:.200}")


def totals(orders: Orders) -> list[int]:
    return [order.total for order in orders]


async def each[T, R](items: Iterable[T], call: Callable[[T], Awaitable[R]]) -> list[R]:
    """Make a call for each item, with `IN_FLIGHT` at a time, and return the results in the items' order."""
    remaining = enumerate(items)
    results: dict[int, R] = {}

    async def work() -> None:
        for number, item in remaining:
            results[number] = await call(item)

    await asyncio.gather(*(work() for _ in range(IN_FLIGHT)))
    return [results[number] for number in range(len(results))]


async def ask_each(site: Site, name: str, orders: Orders) -> None:
    """Give each order to its own actor of the type `name`."""
    replies = await each(orders, lambda order: site.caller.ask(f"{name}/{order.id}", order))
    expect("replies", replies, totals(orders))


async def query_each(site: Site, orders: Orders) -> None:
    replies = await each(orders, lambda order: site.caller.ask(f"purchase/{order.id}", Total()))
    expect("stored totals", replies, totals(orders))


async def wait_for_sum(site: Site, address: str, orders: Orders) -> None:
    """Wait until a ledger has counted each of the orders once."""
    expected = sum(totals(orders))
    async with aclosing(site.caller.observe(address, Total())) as sums:
        while (found := await anext(sums)) < expected:
            pass
    expect("sum", found, expected)


def short_delay(order: Order) -> float:
    return order.total % 200 / 1000


async def watch_and_stop(site: Site, refs: Sequence[ActorRef[Any]], stop: Awaitable[object]) -> None:
    """Start a watcher for each ref, and wait until `stop` has notified all of them."""
    stopped = asyncio.Queue[Terminated]()
    for ref in refs:
        watcher = await site.node.spawn(Watcher, stopped)
        await watcher.ask(ref)
    expect("notices before the stop", stopped.qsize(), 0)
    await stop
    expect("stopped actors", {(await stopped.get()).ref for _ in refs}, set(refs))


async def local(site: Site, orders: Orders) -> None:
    await site.start()
    with site.timed("local spawn"):
        tills = [await site.node.spawn(Till) for _ in orders]
    with site.timed("local ask"):
        replies = [await till.ask(order) for till, order in zip(tills, orders, strict=True)]
    expect("replies", replies, totals(orders))
    till = await site.node.spawn(Till)
    with site.timed("local send"):
        for order in orders:
            await till.send(order)
        expect("sum", await till.ask(Total()), sum(replies))
    with site.timed("local timer"):
        for order in orders:
            await till.send(Defer(order, short_delay(order)))
        while (found := await till.ask(Total())) < 2 * sum(replies):
            await asyncio.sleep(0.1)
    expect("sum", found, 2 * sum(replies))
    with site.timed("local watch of one actor"):
        await watch_and_stop(site, [till] * len(orders), site.node.stop(till))
    with site.timed("local watch and stop"):
        await watch_and_stop(site, tills, each(tills, site.node.stop))


async def remote(site: Site, orders: Orders) -> None:
    await site.start()
    tills = [await site.member.spawn(Till, name=f"till-{order.id}") for order in orders]
    with site.timed("remote lookup"):
        lookups = (site.node.lookup(f"till-{order.id}", Till, timeout=TIMEOUT_SECONDS) for order in orders)
        refs = await asyncio.gather(*lookups)
    with site.timed("remote ask"):
        replies = await each(zip(refs, orders, strict=True), lambda pair: pair[0].ask(pair[1]))
    expect("replies", replies, totals(orders))
    with site.timed("remote watch and stop"):
        await watch_and_stop(site, refs, each(tills, site.member.stop))


async def log(site: Site, orders: Orders) -> None:
    applied: list[Order] = []

    def setup(system: DistributedActorSystem) -> None:
        system.register_type(Order)
        system.set_apply_callback(applied.append)
        system.set_snapshot_callbacks(
            lambda: system.encode_state(applied), lambda data: applied.extend(system.decode_state(data))
        )

    await site.start(setup)
    with site.timed("append_command"):
        await each(orders, lambda order: site.member.append_command(order, timeout=TIMEOUT_SECONDS))
    with site.timed("read_barrier"):
        await each(orders, lambda order: site.member.read_barrier(timeout=TIMEOUT_SECONDS))
    expect("applied commands", applied, orders)
    with site.timed("snapshot of commands"):
        expect("result of create_snapshot", await site.member.create_snapshot(), True)


async def results(site: Site, orders: Orders) -> None:
    def apply(order: Order) -> int:
        return order.total

    await site.start(lambda system: system.set_apply_callback(apply, clients=True))
    await site.caller.execute(orders[0])  # opens the session
    with site.timed("execute"):
        expect("results", await each(orders, site.caller.execute), totals(orders))
    with site.timed("commands"):
        commands = await site.caller.commands(1 + len(orders))
    expect("commands", set(commands), set(orders))
    for row in ("execute, new idempotency key", "execute, repeated key"):
        with site.timed(row):
            found = await each(orders, lambda order: site.caller.execute(order, str(order.id)))
        expect("results", found, totals(orders))


async def shared_state(site: Site, orders: Orders) -> None:
    await site.start(lambda system: system.register_type(Parcel))
    parcels = {order.id: Parcel(order, [order.city]) for order in orders}
    by_city: dict[str, list[Parcel]] = {}
    for parcel in parcels.values():
        by_city.setdefault(parcel.order.city, []).append(parcel)
    with site.timed("encode_state, shared objects"):
        data = site.member.encode_state((parcels, by_city))
    with site.timed("decode_state, shared objects"):
        restored, restored_by_city = site.member.decode_state(data)
    expect("state", (restored, restored_by_city), (parcels, by_city))
    copies = [
        each for city in restored_by_city.values() for each in city if each is not restored[each.order.id]
    ]
    expect("parcels that became two objects", copies, [])


async def topics(site: Site, orders: Orders) -> None:
    def topic(system: DistributedActorSystem, name: object) -> Any:
        return system.topic(f"orders/{name}", Order)

    await site.start()
    async with topic(site.node, "all").subscribe(backlog=len(orders) + 1) as events:
        with site.timed("topic, a message"):
            for order in orders:
                await topic(site.member, "all").publish(order)
            expect("messages", [await anext(events) for _ in orders], orders)
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        with site.timed("topic, subscribed and published to"):
            streams = await each(orders, lambda order: enter(topic(site.node, order.id).subscribe()))
            await each(orders, lambda order: topic(site.member, order.id).publish(order))
            expect("messages", [await anext(stream) for stream in streams], orders)
            await stack.aclose()
        with site.timed("topic, a subscriber who is present"):
            room = topic(site.node, "room")
            streams = await each(orders, lambda order: enter(room.subscribe(present_as=str(order.id))))
            while len(names := await topic(site.member, "room").present()) < len(orders):
                await asyncio.sleep(0.05)
            expect("names", names, {str(order.id) for order in orders})
            await topic(site.member, "room").publish(orders[0])
            for stream in streams:
                while isinstance(event := await anext(stream), Presence):
                    pass
                expect("message", event, orders[0])
            await stack.aclose()


async def replicated(site: Site, orders: Orders) -> None:
    await site.start()
    keys = [str(order.id) for order in orders]
    with site.timed("replicated ask, with an index"):
        await ask_each(site, "purchase", orders)
    with site.timed("query"):
        await query_each(site, orders)
    with site.timed("index lookup"):
        found = await each(orders, lambda order: site.caller.ask("ledger", FindKey(order.city, order.placed)))
    expect("keys in the index", found, keys)
    with site.timed("key listing"):
        listed = await site.caller.keys("purchase")
    expect("keys", listed, sorted(keys))
    with site.timed("change feed"):
        changes = await site.caller.changes("purchase")
    values = {change.key: change.value for change in changes if isinstance(change, Changed)}
    expect("changes", values, dict(zip(keys, totals(orders), strict=True)))


async def tables(site: Site, orders: Orders) -> None:
    await site.start()
    with site.timed("replicated send, to a table"):
        await each(orders, lambda order: site.caller.send("ledger", order))
        await wait_for_sum(site, "ledger", orders)
    with site.timed("table lookup"):
        found = await each(orders, lambda order: site.caller.ask("ledger", FindRow(order.id)))
    expect("rows", found, totals(orders))


async def idempotency(site: Site, orders: Orders) -> None:
    await site.start()
    for row in ("idempotency key, new", "idempotency key, repeated"):
        with site.timed(row):
            replies = await each(
                orders, lambda order: site.caller.ask("ledger", order, idempotency_key=str(order.id))
            )
        expect("replies", replies, totals(orders))
    await wait_for_sum(site, "ledger", orders)


async def timers(site: Site, orders: Orders) -> None:
    await site.start()
    with site.timed("replicated timer"):
        await each(orders, lambda order: site.caller.ask("ledger", Defer(order, short_delay(order))))
        await wait_for_sum(site, "ledger", orders)


async def observers(site: Site, orders: Orders) -> None:
    await site.start()
    async with AsyncExitStack() as stack:
        with site.timed("observer, first reply"):
            streams = [site.caller.observe(f"purchase/{order.id}", Total()) for order in orders]
            for stream in streams:
                stack.push_async_callback(stream.aclose)
            expect("first replies", await asyncio.gather(*map(anext, streams)), [0] * len(orders))
        with site.timed("observer, a change"):
            changes = asyncio.gather(*map(anext, streams))
            await ask_each(site, "purchase", orders)
            expect("changes", await changes, totals(orders))


async def jobs(site: Site, orders: Orders) -> None:
    await site.start()
    with site.timed("job, enqueued"):
        await each(orders, lambda order: site.caller.ask("ledger", Bill(order)))
    with site.timed("job, run"):
        site.caller.handle.worker(Charge, charge, concurrency=IN_FLIGHT)
        await wait_for_sum(site, "ledger", orders)


async def workflows(site: Site, orders: Orders) -> None:
    async def result_of(address: str) -> Any:
        async with aclosing(site.caller.observe(address, GetOutcome())) as outcomes:
            while (outcome := await anext(outcomes)) is None:
                pass
        return outcome.unwrap()

    async def review(order: Order) -> Any:
        await site.caller.ask(f"review/{order.id}", Approve(1))
        await site.caller.ask(f"review/{order.id}", Bill(order))
        return await result_of(f"review/{order.id}")

    await site.start()
    with site.timed("workflow of two steps"):
        results = await each(orders, review)
    expect("results", results, totals(orders))
    with site.timed("message to a waiting workflow"):
        await each(orders, lambda order: site.caller.ask("review/all", Bill(order)))
    with site.timed("step of one workflow"):
        await site.caller.ask("review/all", Approve(len(orders)))
        expect("result", await result_of("review/all"), sum(totals(orders)))


async def leases(site: Site, orders: Orders) -> None:
    await site.start()
    with site.timed("lease, acquired and released"):
        held = await each(orders, lambda order: site.caller.lease(f"order-{order.id}"))
    expect("leases held", held, [True] * len(orders))


async def distributed(site: Site, orders: Orders) -> None:
    await site.start()
    await ask_each(site, "cart", orders[:1])  # waits for the host's lease
    for row in ("distributed actor, activated", "distributed ask"):
        with site.timed(row):
            await ask_each(site, "cart", orders)


async def singletons(site: Site, orders: Orders) -> None:
    async def ask(order: Order) -> int:
        till = await site.node.lookup(f"till-{order.id}", Till, timeout=TIMEOUT_SECONDS)
        return await till.ask(order, timeout=TIMEOUT_SECONDS)

    await site.start()
    with site.timed("singleton, started"):
        for order in orders:
            site.member.singleton(f"till-{order.id}", lambda lease: Till())
        expect("replies", await each(orders, ask), totals(orders))
    with site.timed("singleton, looked up and asked"):
        expect("replies", await each(orders, ask), totals(orders))


async def restart(site: Site, orders: Orders) -> None:
    await site.start()
    await ask_each(site, "purchase", orders)
    await site.stop()
    with site.timed("restart from the log"):
        await site.start()
    with site.timed("snapshot of actors"):
        expect("result of create_snapshot", await site.member.create_snapshot(), True)
    await site.stop()
    with site.timed("restart from a snapshot"):
        await site.start()
    await query_each(site, orders)


async def archive(site: Site, orders: Orders) -> None:
    folder = site.folder / "archive"
    folder.mkdir()
    await site.start(archive=folder)
    with site.timed("replicated ask, archived"):
        await ask_each(site, "purchase", orders)
        await site.stop()
    await site.command("restore", "archive", "restored", "--node-id=member", is_online=False)
    await site.start(data="restored")
    await query_each(site, orders)


async def commands(site: Site, orders: Orders) -> None:
    async def run(row: str, *arguments: str, is_online: bool = True) -> str:
        with site.timed(f"casty {row}"):
            return await site.command(*row.split(), *arguments, is_online=is_online)

    await site.start()
    await ask_each(site, "purchase", orders)
    await each(orders, lambda order: site.caller.ask("ledger", order))
    await each(orders, lambda order: site.caller.ask("ledger/billing", Bill(order)))
    first = str(min(order.id for order in orders))
    for row, arguments, text in (
        ("status", (), "leader"),
        ("actors list", ("purchase",), first),
        ("actors show", ("ledger",), first),
        ("actors top", (), "purchase"),
        ("actors jobs", ("--json",), str(len(orders))),
        ("actors migrate", ("purchase",), "purchase"),
        ("backup create", ("backup",), "backup"),
    ):
        output = await run(row, *arguments)
        expect(f"output of casty {row}", text if text in output else output, text)
    await site.stop()
    await run("backup verify", "backup", is_online=False)
    await run("export", "backup", "export.db", is_online=False)
    with closing(sqlite3.connect(site.folder / "export.db")) as database:
        expect("exported actors", database.execute("SELECT count(*) FROM purchase").fetchone(), (len(orders),))
    await run("restore", "backup", "restored", "--node-id=member", is_online=False)
    await site.start(data="restored")
    await query_each(site, orders)


class Workload(NamedTuple):
    run: Callable[[Site, Orders], Awaitable[None]]
    size: int
    """The usual number of items."""
    interfaces: tuple[str, ...]


NODES: Final = ("node", "embedded")
ALL: Final = (*NODES, "client", "blocking")

WORKLOADS: Final = {
    workload.run.__name__: workload
    for workload in (
        Workload(local, 1000, NODES),
        Workload(remote, 300, ("node",)),
        Workload(log, 1000, NODES),
        Workload(results, 500, ALL),
        Workload(shared_state, 2000, ("embedded",)),
        Workload(topics, 300, NODES),
        Workload(replicated, 300, ALL),
        Workload(tables, 300, ALL),
        Workload(idempotency, 200, ALL),
        Workload(timers, 200, ALL),
        Workload(observers, 100, ALL),
        Workload(jobs, 200, (*NODES, "client")),
        Workload(workflows, 50, ALL),
        Workload(leases, 100, ALL),
        Workload(distributed, 300, ALL),
        Workload(singletons, 30, NODES),
        Workload(restart, 500, NODES),
        Workload(archive, 300, NODES),
        Workload(commands, 1000, ("command",)),
    )
}
