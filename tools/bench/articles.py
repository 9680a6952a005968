"""The workloads of the benchmark group `embedded`, which read and write the articles of a small blog.

Every store does the same work, and its results are compared with those of an in-memory model. This module uses
only the standard library, because each system runs in its own virtual environment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, Protocol

from bench.worker import Request, Sample, Worker

ARTICLES: Final = 1000
USERS: Final = 50
IN_FLIGHT: Final = 64
PAGE_SIZE: Final = 20
TRANSACTION_SIZE: Final = 100
"""The number of articles that `like_many` and `count_likes` access in one transaction."""
IMPORT_SIZE: Final = 200


@dataclass(frozen=True)
class Profile:
    name: str
    bio: str | None


@dataclass(frozen=True)
class Draft:
    """A new article."""

    number: int
    author: int
    title: str
    description: str
    tags: tuple[str, ...]
    created: datetime
    body: str


@dataclass(frozen=True)
class Summary:
    """A blog article without its body. `profile` describes the author, and is set only by `Store.page`."""

    number: int
    author: int
    title: str
    description: str
    tags: tuple[str, ...]
    created: datetime
    likes: int
    profile: Profile | None = None


def profile_of(user: int) -> Profile:
    return Profile(f"user{user}", None)


def draft_of(number: int) -> Draft:
    return Draft(
        number=number,
        author=number % USERS,
        title=f"Article {number}",
        description="d" * 80,
        tags=("red", "green", "blue"),
        created=datetime.fromtimestamp(1_700_000_000.5 + number, UTC),
        body="b" * 1000,
    )


class Store(Protocol):
    """A store of articles that already contains `USERS` users. A write is durable when its call returns."""

    async def publish(self, drafts: Sequence[Draft]) -> None:
        """Add articles, in as few commits as the store's usual API allows."""

    async def like(self, number: int) -> int:
        """Add a like to an article, and return its new number of likes."""

    async def summary(self, number: int) -> Summary:
        """Return the summary of one article."""

    async def like_many(self, first: int) -> int:
        """Like `TRANSACTION_SIZE` articles from number `first` on, and return their total likes.

        The articles are updated one by one, in a single transaction.
        """

    async def count_likes(self, first: int) -> int:
        """Return the total likes of `TRANSACTION_SIZE` articles from number `first` on.

        The articles are read one by one, in a single transaction.
        """

    async def page(self, below: int) -> list[Summary]:
        """Return the `PAGE_SIZE` articles before number `below`, newest first, with their authors."""


class Model:
    """An in-memory `Store` that provides the expected results."""

    def __init__(self) -> None:
        self._articles: dict[int, Summary] = {}

    async def publish(self, drafts: Sequence[Draft]) -> None:
        for draft in drafts:
            self._articles[draft.number] = Summary(
                draft.number, draft.author, draft.title, draft.description, draft.tags, draft.created, likes=0
            )

    async def like(self, number: int) -> int:
        article = self._articles[number]
        self._articles[number] = replace(article, likes=article.likes + 1)
        return article.likes + 1

    async def summary(self, number: int) -> Summary:
        return self._articles[number]

    async def like_many(self, first: int) -> int:
        return sum([await self.like(number) for number in range(first, first + TRANSACTION_SIZE)])

    async def count_likes(self, first: int) -> int:
        return sum(self._articles[number].likes for number in range(first, first + TRANSACTION_SIZE))

    async def page(self, below: int) -> list[Summary]:
        articles = [self._articles[below - 1 - offset] for offset in range(PAGE_SIZE)]
        return [replace(article, profile=profile_of(article.author)) for article in articles]


async def run_workload(store: Store, name: str, count: int, drafts: Sequence[Draft]) -> Sequence[object]:
    """Perform `count` operations of the workload `name` on `store`, and return their results.

    The workload "import" instead publishes `drafts`, which the others ignore.
    """
    match name:
        case "write":
            return [await store.like(number) for number in _spread(count, 0)]
        case "read":
            return [await store.summary(number) for number in _spread(count, 0)]
        case "concurrent_writes":
            return [
                await asyncio.gather(*map(store.like, range(first, first + IN_FLIGHT)))
                for first in range(0, count, IN_FLIGHT)
            ]
        case "nested_reads":
            return [await store.count_likes(first) for first in range(0, count, TRANSACTION_SIZE)]
        case "nested_writes":
            return [await store.like_many(first) for first in range(0, count, TRANSACTION_SIZE)]
        case "page":
            return [await store.page(below) for below in _spread(count, PAGE_SIZE)]
        case "import":
            await store.publish(drafts)
            return [await store.summary(drafts[-1].number)]
        case _:
            raise ValueError(f"there is no workload {name!r} in the group embedded")


def _spread(count: int, first: int) -> range:
    """Return `count` evenly spaced article numbers from `first` up to, but excluding, `ARTICLES`."""
    return range(first, ARTICLES, (ARTICLES - first) // count)[:count]


class Blog:
    """A benchmark target that times the blog workloads on a `Store`, and checks the results against `Model`."""

    def __init__(self, store: Store) -> None:
        self.ready = "ready"
        self._store = store
        self._model = Model()
        self._published = 0

    @classmethod
    async def filled(cls, store: Store) -> Blog:
        """Publish the initial articles in an empty store, and return the blog."""
        blog = cls(store)
        for _ in range(ARTICLES // IMPORT_SIZE):
            drafts = blog._next_drafts(IMPORT_SIZE)
            await store.publish(drafts)
            await blog._model.publish(drafts)
        return blog

    def _next_drafts(self, count: int) -> list[Draft]:
        first = self._published
        self._published += count
        return [draft_of(number) for number in range(first, self._published)]

    async def measure(self, request: Request) -> Sample | None:
        """Run one batch of a workload, and return its timings. Raise RuntimeError on a wrong result."""
        name = request["work"]
        drafts = self._next_drafts(request["batch"] if name == "import" else 0)
        results: list[object] = []

        async def work(count: int) -> None:
            results.extend(await run_workload(self._store, name, count, drafts))

        sample = await Worker({name: work}).measure({**request, "seconds": 0, "in_flight": 1})
        if results != await run_workload(self._model, name, request["batch"], drafts):
            raise RuntimeError(f"the workload {name} returned wrong results")
        return sample
