"""Customers check out in the `shop` example while leaders and workers are killed and its providers fail.

Three nodes run the shop's actors, two `casty worker` processes run its job handlers, and another process
copies the orders into SQLite. Each round kills some of them with SIGKILL, and restarts them.

Customers retry their checkouts, and cancel some. The providers are slow, fail, hang, refuse, or act and lose
their reply. An early refund does not prevent a later payment. Parcels and webhooks get lost. The test fails if

- a retried checkout gets a different reply, or no checkout succeeds after a round;
- an order never finishes, or stays among its customer's open orders;
- a delivered order lacks exactly one charge and one parcel, or any other order keeps a charge or a parcel;
- a stock or a wallet does not match the supplies, parcels and charges;
- the copy in SQLite differs from the orders.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import signal
import sqlite3
import sys
import time
from asyncio.subprocess import DEVNULL
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from child import Child, spawn

from casty import Client, connect
from conformance.harness.proxy.network import Network
from conformance.trace.store import Trace
from stress.checkouts import EXAMPLES
from stress.checkouts.books import Books, Inventory
from stress.checkouts.customers import Customers
from stress.checkouts.providers import Providers
from stress.nodes import CheckError, Nodes
from stress.rounds import Rounds

MEMBERS: Final = "n1", "n2", "n3"
KILL_PROBABILITIES: Final = {"leader": 0.5, "follower": 0.15, "worker1": 0.35, "worker2": 0.35, "copy": 0.2}
"""The probability that a round kills each process."""

SETTLE_SECONDS: Final = 180.0
"""The time allowed after the last checkout for all orders to finish."""

COPY_SECONDS: Final = 20.0
"""The time allowed for the SQLite copy to catch up once all orders have finished."""


class Round(NamedTuple):
    victims: tuple[str, ...]
    after: float
    lasts: float

    def __str__(self) -> str:
        return f"kill {' '.join(self.victims)} after {self.after:.2f} s, for {self.lasts:.2f} s"


def draw_plan(seed: int) -> Iterator[Round]:
    """Yield an endless series of random rounds, each of which kills at least one process."""
    rng = Random(seed)
    while True:
        if victims := tuple(
            name for name, probability in KILL_PROBABILITIES.items() if rng.random() < probability
        ):
            yield Round(victims, after=rng.uniform(0, 6), lasts=rng.uniform(0, 2))


class Processes:
    """The members, the workers and the SQLite copier. A proxy keeps each member's address across restarts."""

    def __init__(self, nodes: Nodes, network: Network, worker: str) -> None:
        self.proxies: dict[str, str] = {}
        self.kills = Counter[str]()
        self._nodes = nodes
        self._network = network
        self._commands = dict.fromkeys(("worker1", "worker2"), ("-m", "casty", "worker", worker))
        self._programs: dict[str, Child] = {}
        self._variables = {"PYTHONPATH": str(EXAMPLES)}

    async def form(self) -> None:
        for name in MEMBERS:
            self.proxies[name] = await self._network.listen(name)
        await asyncio.gather(*map(self._start, MEMBERS))

    async def start_programs(self, providers: str) -> None:
        self._variables |= {"CASTY_SEEDS": ",".join(self.proxies.values()), "PROVIDERS": providers}
        await asyncio.gather(*map(self._start, (*self._commands, "copy")))

    async def end_programs(self) -> None:
        """Kill the workers and the copier. Raise CheckError if one of them had already exited."""
        await asyncio.gather(*map(self._kill, list(self._programs)))

    async def close(self) -> None:
        await asyncio.gather(*(program.kill() for program in self._programs.values()))

    async def round(self, planned: Round, client: Client) -> None:
        await asyncio.sleep(planned.after)
        await client.wait_ready()
        leader = str(client.leader_id)
        roles = {"leader": leader, "follower": min(set(MEMBERS) - {leader})}
        names = [roles.get(victim, victim) for victim in planned.victims]
        await asyncio.gather(*map(self._kill, names))
        self.kills.update(victim.rstrip("12") for victim in planned.victims)
        await asyncio.sleep(planned.lasts)
        await asyncio.gather(*map(self._start, names))

    async def _start(self, name: str) -> None:
        if name in MEMBERS:
            seeds = list(self.proxies.values())
            address = await self._nodes.start(
                name, {}, seeds=seeds, cluster="casty", advertise=self.proxies[name], snapshot_every=2000
            )
            self._network.serve(name, address)
            return
        with (self._nodes.folder / f"{name}.log").open("ab") as log:
            process = await spawn(
                sys.executable,
                *self._commands.get(name, ("-m", "shop_copy")),
                cwd=self._nodes.folder,
                variables=self._variables,
                stdin=DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._programs[name] = Child(process)

    async def _kill(self, name: str) -> None:
        if name in MEMBERS:
            self._network.serve(name, None)
            await self._nodes.end([name])
        elif (status := await self._programs.pop(name).kill()) != -signal.SIGKILL:
            raise CheckError(f"{name} exited with status {status}; see its log")


async def run(folder: Path, plan: Iterable[Round], *, worker: str, seed: int) -> None:
    """Run the plan under traffic, and audit the shop. Raise CheckError on failure.

    `worker` is the `module:function` argument of `casty worker`.
    """
    network = Network(Trace(keep=False), Random(0))
    books = Books()
    rng = Random(f"checkouts {seed}")
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(network.close)
        processes = Processes(await stack.enter_async_context(Nodes("checkouts", folder)), network, worker)
        stack.push_async_callback(processes.close)
        await processes.form()
        client = await stack.enter_async_context(connect(list(processes.proxies.values())))
        customers = Customers(client, books, rng, await stack.enter_async_context(asyncio.TaskGroup()))
        providers = Providers(books, rng, customers.deliver)
        await processes.start_programs(await stack.enter_async_context(providers.serving()))
        await customers.start()
        for planned in plan:
            await processes.round(planned, client)
            await customers.progress()
        await customers.stop()
        inventory = await _audit(books, customers, folder)
        await processes.end_programs()
    outcomes = Counter(_outcome(each.status, each.problem) for each in inventory.orders.values())
    print(f"{len(books.carts):,} orders, {customers.sold_out:,} checkouts were sold out")
    print(f"{customers.retries:,} calls got no reply, and were retried")
    for title, counts in {
        "kills": processes.kills,
        "attempts": providers.attempts,
        "the provider": providers.faults,
        "outcomes": outcomes,
    }.items():
        print(f"{title}: {', '.join(f'{what} {count:,}' for what, count in counts.most_common())}")


def _outcome(status: str, problem: str) -> str:
    return f"{status} ({problem.partition(':')[0]})" if problem else status


async def _audit(books: Books, customers: Customers, folder: Path) -> Inventory:
    """Wait until all orders have finished and the shop matches the books. Raise CheckError if it does not."""
    deadline = time.monotonic() + SETTLE_SECONDS
    while still_open := await customers.open_orders():
        if time.monotonic() > deadline:
            raise CheckError(f"{len(still_open)} orders stay open, such as {still_open.popitem()}")
        await asyncio.sleep(1)
    inventory = Inventory(await customers.orders(), await customers.amounts(), _copy(folder))
    deadline = time.monotonic() + COPY_SECONDS
    while found := list(books.differences(inventory)):
        if time.monotonic() > deadline or not found[0].startswith("the copy"):
            raise CheckError("\n".join([f"{len(found)} differences:", *found[:20]]))
        await asyncio.sleep(1)
        inventory.copy = _copy(folder)
    return inventory


def _copy(folder: Path) -> dict[str, tuple[object, ...]]:
    with contextlib.closing(sqlite3.connect(folder / "shop.db")) as database:
        return {row[0]: row[1:] for row in database.execute("SELECT * FROM orders")}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--random-keys", action="store_true", help="inject a bug for the test to find: a new key per attempt"
    )


async def stress(options: argparse.Namespace, folder: Path, rounds: Rounds) -> None:
    """Run the workload with the options from the command line. Raise CheckError on failure."""
    worker = "stress.checkouts.random_keys:setup" if options.random_keys else "shop_worker:setup"
    await run(folder, rounds.take(draw_plan(options.seed)), worker=worker, seed=options.seed)
