"""Load, drive and audit one system, inside its worker process."""

import json
import time
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, TypedDict

from bench.tpcc.checks import Acknowledged, check_state, digest_of
from bench.tpcc.generator import Generator
from bench.tpcc.model import Population, Reply, State, Transaction
from bench.worker import Request, Roles, Sample, Worker, repeated

COMPARED_REPLIES: Final = 1000


class Database(Protocol):
    """A system's implementation of the workload."""

    async def load(self, rows: Population) -> None:
        """Store and index the initial rows."""

    async def run(self, transaction: Transaction) -> Reply:
        """Run a transaction and return its reply. Calls may overlap."""

    async def read_state(self) -> State:
        """Read everything that transactions change. No transaction may be in flight."""


class Preparation(TypedDict):
    """What a worker reports, as one line of JSON, when it is ready to be timed."""

    load_seconds: float
    digests: dict[str, str]
    """The digests of the first replies and of the resulting data, by subject."""


class OrderEntry:
    """The workloads "mix", which runs transactions, and "audit", which checks the stored data.

    Args:
        database: An empty database.
        scale: The fraction of a full warehouse to load.
        servers: Returns the servers' process ids by role.
    """

    def __init__(self, database: Database, scale: float, servers: Callable[[], Awaitable[Roles]]) -> None:
        self.ready = ""
        self._database = database
        self._servers = servers
        self._generator = Generator(scale)
        self._transactions = self._generator.transactions()
        self._acknowledged = Acknowledged()

    async def prepare(self, replies: int = COMPARED_REPLIES) -> None:
        """Load the database, run the first transactions, and put a `Preparation` into `ready`.

        These transactions run one at a time, so that every system must give the same replies.
        """
        load_seconds = await self._load()
        digests = {}
        for number in range(1, replies + 1):
            transaction, reply = await self._run_next()
            digests[f"reply {number} ({type(transaction).__name__})"] = digest_of(reply)
        state = await self._database.read_state()
        digests["the warehouse"] = digest_of(state.warehouse_ytd)
        digests["the districts"] = digest_of(sorted(state.districts.items()))
        digests["the customers"] = digest_of(sorted(state.customers.items()))
        digests["the orders"] = digest_of(sorted(state.orders.items()))
        digests["the stock"] = digest_of(sorted(state.stock.items()))
        self.ready = json.dumps(Preparation(load_seconds=load_seconds, digests=digests))

    async def measure(self, request: Request) -> Sample | None:
        """Time the requested workload. Raise CheckFailedError if an audit fails."""
        workloads = {"mix": repeated(self._run_next), "audit": repeated(self._audit)}
        return await Worker(workloads, others=await self._servers(), role="client").measure(request)

    async def _load(self) -> float:
        """Load the initial rows, and return the seconds that it took, without the time to generate them."""
        rows = self._generator.population()
        began = time.perf_counter()
        await self._database.load(rows)
        return time.perf_counter() - began

    async def _run_next(self) -> tuple[Transaction, Reply]:
        transaction = next(self._transactions)
        reply = await self._database.run(transaction)
        self._acknowledged.record(transaction, reply)
        return transaction, reply

    async def _audit(self) -> None:
        check_state(await self._database.read_state(), self._acknowledged, self._generator.district_size)
