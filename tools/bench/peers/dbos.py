"""The benchmark adapter for DBOS, where a checkout is an in-process workflow that stores its steps in
PostgreSQL.
"""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Final

import asyncpg
from dbos import DBOS, SQLAlchemyDatasource
from sqlalchemy import text

from bench.counters import KEYS
from bench.peers.postgres import running
from bench.shop import STOCK, Checkouts, receipt_of
from bench.worker import Options

TABLES: Final = f"""
    create table products (key int primary key, stock bigint not null);
    insert into products select generate_series(0, {KEYS - 1}), {STOCK};
    create table orders (id text primary key, receipt text);
    analyze products
"""
TAKE: Final = text("update products set stock = stock - 1 where key = :key")
ORDER: Final = text("insert into orders values (:id)")
PAID: Final = text("update orders set receipt = :receipt where id = :id")
THREADS: Final = 16
"""The number of concurrent workflows. Further calls wait, since the shared interpreter is the bottleneck."""


@asynccontextmanager
async def checkouts(options: Options) -> AsyncIterator[Checkouts]:
    async with running(TABLES, options) as servers, asyncpg.create_pool(servers.url) as checks:
        url = servers.url.replace("postgresql:", "postgresql+psycopg:")
        database = SQLAlchemyDatasource.create(url, engine_kwargs={"pool_size": THREADS})

        @database.transaction(isolation_level="READ COMMITTED")
        def take(order: str, products: list[int]) -> None:
            database.sql_session().execute(TAKE, [{"key": product} for product in products])
            database.sql_session().execute(ORDER, {"id": order})

        @DBOS.step()
        def charge(order: str) -> str:
            return receipt_of(order)

        @database.transaction(isolation_level="READ COMMITTED")
        def store(order: str, receipt: str) -> None:
            database.sql_session().execute(PAID, {"id": order, "receipt": receipt})

        @DBOS.workflow()
        def checkout(order: str, products: list[int]) -> None:
            take(order, products)
            store(order, charge(order))

        DBOS(config={"name": "shop", "system_database_url": url, "log_level": "ERROR"})
        await asyncio.to_thread(DBOS.launch)
        try:
            with ThreadPoolExecutor(THREADS) as threads:
                yield Checkouts(
                    lambda order, products: asyncio.wrap_future(threads.submit(checkout, order, products)),
                    lambda order: checks.fetchval("select receipt from orders where id = $1", order),
                    lambda product: checks.fetchval("select stock from products where key = $1", product),
                    servers.roles,
                )
        finally:
            DBOS.destroy()
