"""Sync all orders to SQLite, resuming from the saved cursor after a restart."""

import asyncio
import sqlite3
from contextlib import closing, suppress
from dataclasses import astuple

import casty
from casty import Changed, CursorExpiredError, Deleted, QueryFailed, UpToDate
from shop import Show

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS orders (key PRIMARY KEY, customer, status, since, tracking, problem);
CREATE TABLE IF NOT EXISTS progress AS SELECT NULL AS cursor;
CREATE VIEW IF NOT EXISTS stuck AS SELECT * FROM orders
    WHERE status IN ('paying', 'booking', 'recalling', 'refunding') AND since < strftime('%s') - 10;
"""


async def copy(client: casty.Client, database: sqlite3.Connection) -> None:
    database.executescript(SCHEMA)
    while True:
        (cursor,) = database.execute("SELECT cursor FROM progress").fetchone()
        try:
            async for item in client.changes("order", Show(), after=cursor):
                match item:
                    case Changed(key, summary):
                        database.execute("REPLACE INTO orders VALUES (?,?,?,?,?,?)", (key, *astuple(summary)))
                    case Deleted(key):
                        database.execute("DELETE FROM orders WHERE key = ?", (key,))
                    case QueryFailed(_, error):
                        raise error
                    case UpToDate():  # the rows and their cursor are committed together
                        database.execute("UPDATE progress SET cursor = ?", (item.cursor,))
                        database.commit()
        except CursorExpiredError:  # for example after a restore
            database.execute("DELETE FROM orders")
            database.execute("UPDATE progress SET cursor = NULL")


async def main() -> None:
    async with casty.connect() as client:
        with closing(sqlite3.connect("shop.db")) as database:
            await copy(client, database)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main())
