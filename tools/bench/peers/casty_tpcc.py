"""The benchmark adapter for Casty in the `tpcc` group."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from bench.peers.casty import cluster, hosting, roles_of
from bench.tpcc.actors import ACTOR_TYPES, ActorDatabase
from bench.tpcc.workload import OrderEntry
from bench.worker import Options, Worker
from casty import connect


def host(options: Options, number: int, seeds: list[str]) -> AbstractAsyncContextManager[Worker]:
    return hosting(ACTOR_TYPES, options, number, seeds)


@asynccontextmanager
async def tpcc(options: Options) -> AsyncIterator[OrderEntry]:
    async with cluster("host", options, "casty_tpcc") as members:
        await roles_of(members)
        async with connect([each.listen for each in members]) as client:
            database = ActorDatabase(client)
            await database.read_state()  # waits for the indexes, so that the load time excludes startup
            workload = OrderEntry(database, options["scale"], lambda: roles_of(members))
            await workload.prepare()
            yield workload
