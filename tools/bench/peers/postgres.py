"""The benchmark adapter for PostgreSQL, with a primary and standbys. A commit waits for a majority
to sync it.
"""

import asyncio
import os
import pwd
import secrets
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import asyncpg
import psutil

from bench.counters import IN_FLIGHT, KEYS, Counters
from bench.shop import BALANCE, Transfers
from bench.tpcc.sql import SCHEMA, SqlDatabase
from bench.tpcc.workload import OrderEntry
from bench.worker import TIMEOUT_SECONDS, Options, Roles, find_program, free_ports

COUNTERS: Final = f"""
    create table counters (key int primary key, total bigint not null);
    insert into counters select generate_series(0, {KEYS - 1}), 0;
    analyze counters
"""
ADD: Final = "update counters set total = total + 1 where key = $1 returning total"
READ: Final = "select total from counters where key = $1"
ACCOUNTS: Final = f"""
    create table accounts (
        key int primary key, name text default 'Ada Example', email text default 'ada@example.org',
        street text default '1 Long Street', city text default 'Town', code text default '12345',
        tier text default 'basic', currency text default 'EUR', balance bigint default {BALANCE},
        rate numeric default 0.015, daily bigint default 1e12, used bigint default 0, single bigint default 1e6,
        recent jsonb[] default '{{}}', opened timestamptz default '2026-01-01', credits bigint default 0,
        review text, review_at timestamptz
    );
    create table postings (
        account int, id text, other int, cents int, at timestamptz, primary key (account, id)
    );
    insert into accounts select generate_series(0, {KEYS - 1});
    analyze accounts
"""
RECENT: Final = """recent[cardinality(recent) - 1:]
    || jsonb_build_object('id', $2::text, 'other', $3::int, 'cents', $4::int, 'at', $5::timestamptz)"""
DEBIT: Final = f"""
    update accounts set recent = {RECENT}, balance = balance + $4, used = used - $4,
        review = $2, review_at = $5 + interval '1 hour'
    where key = $1 and least(balance, single) + $4 >= 0 returning balance
"""
CREDIT: Final = (
    f"update accounts set recent = {RECENT}, balance = balance + $4, credits = credits + 1 where key = $1"
)
POST: Final = "insert into postings values ($1, $2, $3, $4, $5)"
AUDIT: Final = "select balance, (select count(*) from postings where account = $1) from accounts where key = $1"
STANDBYS: Final = "select count(*) from pg_stat_replication where sync_state = 'quorum'"


@asynccontextmanager
async def client(options: Options) -> AsyncIterator[Counters]:
    async with running(COUNTERS, options) as servers, connections(servers) as free:

        async def call(text: str, key: int) -> int:
            total: int = (await fetch(free, text, key))[0]
            return total

        yield Counters(lambda key: call(ADD, key), lambda key: call(READ, key), servers.roles)


@asynccontextmanager
async def transfers(options: Options) -> AsyncIterator[Transfers]:
    """Set up the transfer workload with one SQL transaction per transfer.

    Accounts are updated last and in key order, so that row locks are brief and cannot deadlock.
    """
    async with running(ACCOUNTS, options) as servers, connections(servers) as free:

        async def transfer(name: str, source: int, target: int, cents: int) -> None:
            connection = free.pop()
            now = datetime.now(UTC)
            sides = [(source, DEBIT, target, -cents), (target, CREDIT, source, cents)]
            async with connection.transaction():
                await connection.execute(POST, source, name, target, -cents, now)
                for key, text, other, amount in sorted(sides):
                    await connection.fetchval(text, key, name, other, amount, now)
            free.append(connection)

        yield Transfers(transfer, partial(fetch, free, AUDIT), servers.roles)


@asynccontextmanager
async def tpcc(options: Options, *, use_functions: bool = False) -> AsyncIterator[OrderEntry]:
    async with running(SCHEMA, options) as servers, connections(servers) as free:
        workload = OrderEntry(SqlDatabase(free, use_functions=use_functions), options["scale"], servers.roles)
        await workload.prepare()
        yield workload


async def fetch(free: list[Any], text: str, *arguments: object) -> Any:
    """Run a query on a connection borrowed from `free`, and return its first row."""
    connection = free.pop()
    row = await connection.fetchrow(text, *arguments)
    free.append(connection)
    return row


@asynccontextmanager
async def connections(servers: Servers) -> AsyncIterator[list[Any]]:
    """Open one connection per in-flight call, and yield them as a list, which is cheaper than
    asyncpg's pool.
    """
    async with AsyncExitStack() as stack:
        opened = [await servers.connect() for _ in range(IN_FLIGHT)]
        for connection in opened:
            stack.callback(connection.terminate)
        yield opened


@asynccontextmanager
async def running(tables: str, options: Options) -> AsyncIterator[Servers]:
    with tempfile.TemporaryDirectory() as folder:
        servers = Servers(Path(folder), options["nodes"])
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await servers.start(tables)
            yield servers
        finally:
            servers.stop()


class Servers:
    """A PostgreSQL primary and its standbys, with default settings and their data under one directory."""

    def __init__(self, folder: Path, count: int) -> None:
        self._folder = folder
        self._ports = free_ports(count)
        self._password = secrets.token_hex()
        self._running: list[subprocess.Popen[bytes]] = []
        self._account: dict[str, Any] = {}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            user = pwd.getpwnam("nobody")
            self._account = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
            os.chown(folder, user.pw_uid, user.pw_gid)

    async def start(self, tables: str) -> None:
        """Start the servers, wait for the standbys to replicate, and run the SQL in `tables`.

        Raises:
            RuntimeError: A server or setup program failed.
        """
        primary, *standbys = self._ports
        (self._folder / "password").write_text(self._password, encoding="utf-8")
        (self._folder / "password").chmod(0o644)  # the folder is private
        self._run(
            "initdb",
            f"--pgdata={primary}",
            "--auth=scram-sha-256",
            "--pwfile=password",
            "--locale=C",
            "--encoding=UTF8",
        )
        quorum = [f"--synchronous_standby_names=ANY {len(self._ports) // 2} (*)"] if standbys else []
        self._serve(primary, *quorum)
        connection = await self.connect()
        for port in standbys:
            self._run("pg_basebackup", f"--pgdata={port}", "--write-recovery-conf", "--checkpoint=fast")
            self._serve(port)
        while await connection.fetchval(STANDBYS) < len(standbys):
            await self._pause()
        await connection.execute(tables)
        await connection.close()

    @property
    def url(self) -> str:
        """The connection URL of the primary."""
        user = pwd.getpwuid(self._account.get("user", os.geteuid())).pw_name
        return f"postgresql://{user}:{self._password}@127.0.0.1:{self._ports[0]}/postgres?sslmode=disable"

    async def connect(self) -> Any:
        """Return a new connection to the primary, retrying until it accepts one."""
        while True:
            with suppress(OSError, asyncpg.CannotConnectNowError, asyncpg.ConnectionDoesNotExistError):
                return await asyncpg.connect(self.url)
            await self._pause()

    async def roles(self) -> Roles:
        primary, *standbys = (process_tree(server.pid) for server in self._running)
        return {"leader": [primary], "follower": standbys}

    def stop(self) -> None:
        for server in self._running:
            server.send_signal(signal.SIGQUIT)  # without a checkpoint
        for server in self._running:
            server.wait()

    async def _pause(self) -> None:
        if any(server.poll() is not None for server in self._running):
            raise RuntimeError("a PostgreSQL server exited unexpectedly")
        await asyncio.sleep(0.05)

    def _serve(self, port: int, *settings: str) -> None:
        listen = (f"--port={port}", "--listen_addresses=127.0.0.1", "--unix_socket_directories=")
        self._running.append(self._open("postgres", "-D", str(port), *listen, *settings))

    def _run(self, name: str, *arguments: str) -> None:
        process = self._open(name, *arguments, errors=subprocess.PIPE)
        _, errors = process.communicate()
        if process.returncode:
            raise RuntimeError(f"{name} failed: {' '.join(errors.decode(errors='replace').split())}")

    def _open(self, name: str, *arguments: str, errors: int | None = None) -> subprocess.Popen[bytes]:
        own = {variable: value for variable, value in os.environ.items() if not variable.startswith("PG")}
        primary = {"PGHOST": "127.0.0.1", "PGPORT": str(self._ports[0]), "PGPASSWORD": self._password}
        return subprocess.Popen(
            [find_program(name) or name, *arguments],
            cwd=self._folder,
            env=own | primary,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=errors,
            **self._account,
        )


def process_tree(parent: int) -> tuple[int, ...]:
    """Return the ids of a process and its direct children."""
    try:
        children = psutil.Process(parent).children()
    except psutil.NoSuchProcess:
        children = []
    return (parent, *(child.pid for child in children))
