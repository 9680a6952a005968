"""The large messages of the `remote` group, which every system echoes. They are the same in every process."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from bench.worker import Workload, repeated

DOCUMENT_BYTES: Final = 400_000
ORDERS: Final = 1000

_WORDS: Final = [
    "the",
    "order",
    "was",
    "shipped",
    "from",
    "our",
    "café",
    "in",
    "Görlitz",
    "today",
    "and",
    "should",
    "arrive",
    "soon",
]


@dataclass(frozen=True)
class Line:
    sku: str
    quantity: int
    price: float


@dataclass(frozen=True)
class Order:
    id: int
    customer: str
    lines: list[Line]


def make_document(size: int = DOCUMENT_BYTES) -> dict[str, Any]:
    """Return a nested document, like a web API's page of posts, that has about `size` bytes as JSON."""
    random = Random(1)
    posts: list[object] = []
    while size > 0:
        post = {
            "id": random.getrandbits(50),
            "text": " ".join(random.choices(_WORDS, k=12)),
            "reply_to": None,
            "author": {
                "name": f"user-{random.randrange(10**6)}",
                "followers": random.randrange(10**5),
                "verified": random.random() < 0.1,
                "location": [random.uniform(-90, 90), random.uniform(-180, 180)],
            },
            "tags": [
                {"text": word, "span": [at, at + len(word)]} for at, word in enumerate(random.sample(_WORDS, 3))
            ],
        }
        posts.append(post)
        size -= len(json.dumps(post))
    return {"count": len(posts), "posts": posts}


def make_orders() -> list[Order]:
    """Return `ORDERS` orders with one to three lines each."""
    random = Random(1)

    def make_line() -> Line:
        return Line(f"SKU-{random.randrange(10**5)}", random.randint(1, 9), random.randrange(10**5) / 100)

    return [
        Order(number, f"customer-{random.randrange(10**6)}", [make_line() for _ in range(random.randint(1, 3))])
        for number in range(ORDERS)
    ]


async def echoing[T](echo: Callable[[T], Awaitable[object]], value: T) -> Workload:
    """Return a workload that echoes `value`, after checking once that it comes back unchanged."""
    if await echo(value) != value:
        raise RuntimeError("the echo differs from the message")
    return repeated(lambda: echo(value))
