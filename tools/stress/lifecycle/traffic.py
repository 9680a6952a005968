"""The shop's users: `Website` calls a web server, and `Traffic` keeps writing and records the history."""

import asyncio
import json
import random
import sqlite3
import time
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, Final

from stress.lifecycle.history import Cut, Stored, Write, check_prefix, check_statement, unpaid_orders
from stress.lifecycle.shop.actors import OrderRow, Statement
from stress.nodes import RETRY_SECONDS, CheckError, polls

CUSTOMERS: Final = ("ann", "bob", "cho", "dev")
"""The clients that place orders, which are replicated actors."""

SHOPPERS: Final = ("eva", "fay", "gus")
"""The clients that fill baskets, which are distributed actors."""

PAUSE_SECONDS_MAX: Final = 0.5
"""The longest pause between two writes of one client."""

RETRY_DELAY_SECONDS: Final = 0.3

STEADY_SECONDS: Final = 1.5
"""How long the traffic runs undisturbed before and after a fault."""


class Website:
    """A client of the web server on `port`."""

    def __init__(self, port: int) -> None:
        self.port = port

    async def call(self, handler: str, *arguments: object) -> Any:
        """Call a handler of the web server, retrying through restarts and failovers, and return its result.

        Raise CheckError on any other error, or after `RETRY_SECONDS`.
        """
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            response = await self._request([handler, *arguments])
            if "result" in response:
                return response["result"]
            if "error" in response or time.monotonic() > deadline:
                raise CheckError(f"{handler}{arguments} failed: {response}")
            await asyncio.sleep(RETRY_DELAY_SECONDS)

    async def _request(self, request: list[object]) -> dict[str, Any]:
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            with closing(writer):
                writer.write(f"{json.dumps(request)}\n".encode())
                response: dict[str, Any] = json.loads(await reader.read())
        except (ConnectionError, json.JSONDecodeError) as error:
            return {"retry": f"the web server is down: {error!r}"}
        return response


class Traffic:
    """Simulated users who keep placing orders and filling baskets, and the history of their writes."""

    def __init__(self, website: Website) -> None:
        self.website = website
        self.history: dict[str, list[Write]] = {client: [] for client in CUSTOMERS + SHOPPERS}
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = False

    @property
    def writes(self) -> list[Write]:
        return [write for writes in self.history.values() for write in writes]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Keep the clients writing from shortly before the block to its end, and await their last replies."""
        self._is_stopping = False
        async with asyncio.TaskGroup() as group:
            self._tasks = [group.create_task(self._run_client(client)) for client in self.history]
            await self.run_steadily()
            yield
            self._is_stopping = True

    def abandon(self) -> None:
        """Stop the clients at once. Their calls in flight stay unacknowledged."""
        for task in self._tasks:
            task.cancel()

    async def run_steadily(self) -> None:
        """Wait for `STEADY_SECONDS`, and until every client has completed a new write."""
        goals = {client: len(writes) + 2 for client, writes in self.history.items()}
        await asyncio.sleep(STEADY_SECONDS)
        async for _ in polls(lambda: "the clients' writes are not being answered"):
            if all(len(self.history[client]) >= goal for client, goal in goals.items()):
                return

    def forget_lost(self, cut: Cut) -> None:
        """Remove the writes that a restore lost from the history, so that the clients reuse their numbers."""
        self.history = {
            client: [write for write in cut.kept if write.client == client] for client in self.history
        }

    async def _run_client(self, client: str) -> None:
        writes = self.history[client]
        while not self._is_stopping:
            write = Write(client, len(writes), random.randrange(1, 100_000), began=time.time())
            writes.append(write)
            if client in CUSTOMERS:
                await self._place_order(write)
            else:
                await self.website.call("add_item", client, write.number, write.cents)
            write.acknowledged = time.time()
            await asyncio.sleep(random.uniform(0, PAUSE_SECONDS_MAX))

    async def _place_order(self, write: Write) -> None:
        reply = await self.website.call(
            "place_order", write.client, write.number, write.cents, str(uuid.uuid4())
        )
        if reply["writes"] != write.number + 1:
            raise CheckError(f"a query after {write} counted {reply['writes']} writes")
        write.transaction_time = reply["time"]
        write.deleted = reply["deleted"]

    async def read_statements(self, website: Website) -> dict[str, Statement]:
        """Return each customer's data, after checking its index entries, timers and jobs."""
        statements: dict[str, Statement] = {}
        for customer in CUSTOMERS:
            reply = await website.call("inspect_customer", customer, len(self.history[customer]) + 1)
            orders = [OrderRow(**order) for order in reply["orders"]]
            statements[customer] = Statement(reply["writes"], orders, reply["indexed"])
            check_statement(customer, statements[customer])
        return statements

    async def wait_until_paid(self, website: Website) -> dict[str, Statement]:
        """Wait until the timer and the job of every order have taken effect, and return the customers' data."""
        deadline = time.monotonic() + RETRY_SECONDS
        while unpaid := unpaid_orders(statements := await self.read_statements(website)):
            if time.monotonic() > deadline:
                raise CheckError(f"the timers or jobs of these orders never ran: {unpaid[:5]}")
            await asyncio.sleep(2 * RETRY_DELAY_SECONDS)
        return statements

    async def compare(self, website: Website) -> Cut:
        """Return which of the clients' writes the cluster behind `website` has, and which it lacks.

        Raise CheckError unless it has exactly the writes up to some point, and its unique index rejects a
        duplicate.
        """
        stored: dict[str, Stored] = {}
        for customer, statement in (await self.read_statements(website)).items():
            stored[customer] = Stored(
                statement.writes, {order.number: order.cents for order in statement.orders}
            )
            for order in statement.orders[-1:]:
                if not await website.call("is_reference_taken", customer, order.number):
                    raise CheckError(f"the unique index accepted a duplicate of {customer}'s {order}")
        for shopper in SHOPPERS:
            stored[shopper] = stored_basket(await website.call("list_items", shopper))
        return check_prefix(self.history, stored)

    def compare_export(self, path: Path) -> Cut:
        """Return which of the clients' writes the SQLite export at `path` has, and which it lacks.

        Raise CheckError unless it has exactly the writes up to some point in time.
        """
        stored = {client: Stored(0, {}) for client in self.history}
        with closing(sqlite3.connect(path)) as database:
            for customer, writes in database.execute("SELECT _key, writes FROM customer"):
                stored[customer] = Stored(writes, {})
            # The column keeps the name `reference`, whatever the attribute is called in the current release.
            for reference, cents in database.execute('SELECT reference, cents FROM "order"'):
                customer, number = reference.split(" #")
                stored[customer].prices[int(number)] = cents
            for shopper, prices in database.execute("SELECT _key, prices FROM checkpoint"):
                stored[shopper] = stored_basket(json.loads(prices))
        return check_prefix(self.history, stored)


def stored_basket(prices: Mapping[str, int]) -> Stored:
    """Return a basket's item count and prices, given its JSON form, in which the items' numbers are text."""
    return Stored(len(prices), {int(number): cents for number, cents in prices.items()})
