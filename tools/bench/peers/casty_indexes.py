"""The workloads of the `indexes` group that need indexes. Each runs on an embedded node.

A transaction performs many operations, so that the cost of its commit does not hide that of the index.
"""

from __future__ import annotations

import itertools
import random
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

import casty
from bench.indexes import ENTRIES_PER_ACTOR, PAGE_SIZE, TRANSACTION_SIZE
from bench.worker import TIMEOUT_SECONDS, Options, Worker
from casty import DistributedActorSystem, Query, ReplicatedActor, ReplicatedContext, Request


@dataclass(frozen=True)
class SetEmail(Request[None]):
    email: str


class User(ReplicatedActor[SetEmail]):
    def __init__(self) -> None:
        self.name = "Ada Example"
        self.email = ""

    async def receive(self, msg: SetEmail, ctx: ReplicatedContext[SetEmail]) -> None:
        self.email = msg.email


class IndexedUser(User):
    @casty.unique_index
    def by_email(self) -> list[tuple[str]]:
        return [(self.email,)]


@dataclass(frozen=True)
class Fill(Request[None]):
    first: int


class Shelf(ReplicatedActor[Fill]):
    """An actor with `ENTRIES_PER_ACTOR` consecutive numbers in an index, which makes filling quick."""

    def __init__(self) -> None:
        self.first = 0

    @casty.index
    def by_number(self) -> list[tuple[int]]:
        return [(self.first + offset,) for offset in range(ENTRIES_PER_ACTOR)]

    async def receive(self, msg: Fill, ctx: ReplicatedContext[Fill]) -> None:
        self.first = msg.first


@dataclass(frozen=True)
class SetEmails(Request[None]):
    """A request to give `TRANSACTION_SIZE` users of one actor type an address at `domain`."""

    actor_type: str
    domain: str


@dataclass(frozen=True)
class FindUsers(Query[list[str]]):
    email: str


@dataclass(frozen=True)
class ReadPages(Query[list[int]]):
    """A query that reads a page from each start, and replies with the last number of each."""

    starts: list[int]


type SiteMessage = SetEmails | FindUsers | ReadPages


class Site(ReplicatedActor[SiteMessage]):
    async def receive(self, msg: SiteMessage, ctx: ReplicatedContext[SiteMessage]) -> None:
        match msg:
            case SetEmails(actor_type, domain):
                for number in range(TRANSACTION_SIZE):
                    await ctx.ref(f"{actor_type}/{number}", User).ask(SetEmail(f"user{number}@{domain}"))
            case FindUsers(email):
                rows = ctx.index("indexed", IndexedUser.by_email).where(email).page(PAGE_SIZE)
                ctx.reply([key for (key,) in rows])
            case ReadPages(starts):
                pages = [ctx.index("shelf", Shelf.by_number).range(start).page(PAGE_SIZE) for start in starts]
                ctx.reply([page[-1][0] for page in pages])


def declare(system: DistributedActorSystem) -> None:
    system.replicate("plain", User)
    system.replicate("indexed", IndexedUser)
    system.replicate("shelf", Shelf)
    system.replicate("site", Site)


class Workloads:
    """One node's workloads. Each takes a number of operations, and raises RuntimeError on a wrong answer."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self._system = system
        self._site = system.ref("site", Site)
        self._domains = (f"{number}.example.org" for number in itertools.count())
        self._domain = ""
        self._entries = 0
        self._random = random.Random(0)

    async def write(self, actor_type: str, count: int) -> None:
        for _ in range(count // TRANSACTION_SIZE):
            self._domain = next(self._domains)
            await self._site.ask(SetEmails(actor_type, self._domain), timeout=TIMEOUT_SECONDS)

    async def write_indexed(self, count: int) -> None:
        await self.write("indexed", count)
        found = await self._site.ask(FindUsers(f"user0@{self._domain}"), timeout=TIMEOUT_SECONDS)
        if found != ["0"]:
            raise RuntimeError(f"the index lists {found} for the address of user 0")

    async def fill(self, count: int) -> None:
        for _ in range(count // ENTRIES_PER_ACTOR):
            shelf = self._system.ref(f"shelf/{self._entries}", Shelf)
            await shelf.ask(Fill(self._entries), timeout=TIMEOUT_SECONDS)
            self._entries += ENTRIES_PER_ACTOR

    async def read_pages(self, count: int) -> None:
        for _ in range(count // TRANSACTION_SIZE):
            starts = self._random.choices(range(self._entries - PAGE_SIZE), k=TRANSACTION_SIZE)
            ends = await self._site.ask(ReadPages(starts), timeout=TIMEOUT_SECONDS)
            if ends != [start + PAGE_SIZE - 1 for start in starts]:
                raise RuntimeError(f"the pages that start at {starts} end at {ends}")


@asynccontextmanager
async def indexes(options: Options) -> AsyncIterator[Worker]:
    with tempfile.TemporaryDirectory() as directory:
        # The long time limit keeps a busy machine from aborting a transaction.
        async with casty.embedded(f"{directory}/data", declare, transaction_timeout=10) as system:
            workloads = Workloads(system)
            yield Worker(
                {
                    "plain_write": partial(workloads.write, "plain"),
                    "indexed_write": workloads.write_indexed,
                    "fill": workloads.fill,
                    "page": workloads.read_pages,
                }
            )
