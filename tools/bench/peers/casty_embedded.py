"""The benchmark adapter for Casty's embedded mode, with an actor for each article and each user."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final

import casty
from bench.articles import (
    PAGE_SIZE,
    TRANSACTION_SIZE,
    USERS,
    Blog,
    Draft,
    Profile,
    Summary,
    profile_of,
)
from bench.worker import TIMEOUT_SECONDS, Options
from casty import DistributedActorSystem, Query, ReplicatedActor, ReplicatedContext, Request, Table

EPOCH: Final = datetime.fromtimestamp(0, UTC)


@dataclass(frozen=True)
class Publish(Request[None]):
    draft: Draft


@dataclass(frozen=True)
class Like(Request[int]):
    pass


@dataclass(frozen=True)
class GetLikes(Query[int]):
    pass


@dataclass(frozen=True)
class Summarize(Query[Summary]):
    pass


type ArticleMessage = Publish | Like | GetLikes | Summarize


class Article(ReplicatedActor[ArticleMessage]):
    def __init__(self) -> None:
        self.author = 0
        self.title = ""
        self.description = ""
        self.tags: tuple[str, ...] = ()
        self.created = EPOCH
        self.body = ""
        self.likes = 0

    async def receive(self, msg: ArticleMessage, ctx: ReplicatedContext[ArticleMessage]) -> None:
        match msg:
            case Like():
                self.likes += 1
                ctx.reply(self.likes)
            case GetLikes():
                ctx.reply(self.likes)
            case Summarize():
                number = int(ctx.key)
                ctx.reply(
                    Summary(
                        number, self.author, self.title, self.description, self.tags, self.created, self.likes
                    )
                )
            case Publish(draft):
                self.author = draft.author
                self.title = draft.title
                self.description = draft.description
                self.tags = draft.tags
                self.created = draft.created
                self.body = draft.body


@dataclass(frozen=True)
class Register(Request[None]):
    profile: Profile


@dataclass(frozen=True)
class GetProfile(Query[Profile]):
    pass


class User(ReplicatedActor[Register | GetProfile]):
    def __init__(self) -> None:
        self.profile = Profile("", None)

    async def receive(self, msg: Register | GetProfile, ctx: ReplicatedContext[Register | GetProfile]) -> None:
        match msg:
            case GetProfile():
                ctx.reply(self.profile)
            case Register(profile):
                self.profile = profile


@dataclass(frozen=True)
class AddToIndex(Request[None]):
    numbers: list[int]


@dataclass(frozen=True)
class GetPage(Query[list[Summary]]):
    below: int


@dataclass(frozen=True)
class LikeMany(Request[int]):
    first: int


@dataclass(frozen=True)
class CountLikes(Query[int]):
    first: int


type SiteMessage = AddToIndex | GetPage | LikeMany | CountLikes


class Site(ReplicatedActor[SiteMessage]):
    """An actor that lists the blog's articles in pages, and runs transactions that span several articles."""

    def __init__(self) -> None:
        self.index = Table[int, None]()

    async def receive(self, msg: SiteMessage, ctx: ReplicatedContext[SiteMessage]) -> None:
        match msg:
            case AddToIndex(numbers):
                self.index.update(dict.fromkeys(numbers))
            case GetPage(below):
                page: list[Summary] = []
                for number, _ in self.index.range(None, below, reverse=True):
                    summary = await ctx.ref(f"article/{number}", Article).ask(Summarize())
                    profile = await ctx.ref(f"user/{summary.author}", User).ask(GetProfile())
                    page.append(replace(summary, profile=profile))
                    if len(page) == PAGE_SIZE:
                        break
                ctx.reply(page)
            case LikeMany(first) | CountLikes(first):
                message = Like() if isinstance(msg, LikeMany) else GetLikes()
                total = 0
                for number in range(first, first + TRANSACTION_SIZE):
                    total += await ctx.ref(f"article/{number}", Article).ask(message)
                ctx.reply(total)


def declare(system: DistributedActorSystem) -> None:
    system.replicate("article", Article)
    system.replicate("user", User)
    system.replicate("site", Site)


class CastyStore:
    """The blog benchmark's `Store` on an embedded node. `publish` sends concurrently, to share commits."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self._system = system
        self._site = system.ref("site", Site)

    async def publish(self, drafts: Sequence[Draft]) -> None:
        listing = self._site.ask(AddToIndex([draft.number for draft in drafts]), timeout=TIMEOUT_SECONDS)
        await asyncio.gather(*map(self._publish, drafts), listing)

    async def _publish(self, draft: Draft) -> None:
        await self._system.ref(f"article/{draft.number}", Article).ask(Publish(draft), timeout=TIMEOUT_SECONDS)

    async def like(self, number: int) -> int:
        return await self._system.ref(f"article/{number}", Article).ask(Like(), timeout=TIMEOUT_SECONDS)

    async def summary(self, number: int) -> Summary:
        return await self._system.ref(f"article/{number}", Article).ask(Summarize(), timeout=TIMEOUT_SECONDS)

    async def like_many(self, first: int) -> int:
        return await self._site.ask(LikeMany(first), timeout=TIMEOUT_SECONDS)

    async def count_likes(self, first: int) -> int:
        return await self._site.ask(CountLikes(first), timeout=TIMEOUT_SECONDS)

    async def page(self, below: int) -> list[Summary]:
        return await self._site.ask(GetPage(below), timeout=TIMEOUT_SECONDS)


@asynccontextmanager
async def embedded(options: Options) -> AsyncIterator[Blog]:
    with tempfile.TemporaryDirectory() as directory:
        # The long time limit keeps a busy machine from aborting a transaction.
        async with casty.embedded(f"{directory}/data", declare, transaction_timeout=10) as system:
            for user in range(USERS):
                await system.ref(f"user/{user}", User).ask(Register(profile_of(user)), timeout=TIMEOUT_SECONDS)
            yield await Blog.filled(CastyStore(system))
