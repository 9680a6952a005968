"""The large messages of the `remote` group, which every system echoes. They are the same in every process."""

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from random import Random
from typing import Any, Final, Self
from uuid import UUID

from pydantic import BaseModel, Field, model_validator

from bench.worker import Workload, repeated

DOCUMENT_BYTES: Final = 400_000
ORDERS: Final = 1000
USERS: Final = 200
INVOICES: Final = 40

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


class User(BaseModel):
    id: int
    name: str
    email: str
    score: float
    is_active: bool


class Item(BaseModel):
    sku: str
    quantity: int = Field(gt=0)
    price: Decimal
    note: str | None = None


class Invoice(BaseModel):
    id: UUID
    issued_at: datetime
    user: User
    items: list[Item]

    @model_validator(mode="after")
    def check_items(self) -> Self:
        if not self.items:
            raise ValueError("an invoice needs at least one item")
        return self


class Statement(BaseModel):
    invoices: list[Invoice]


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


def make_users(count: int = USERS) -> list[User]:
    """Return flat pydantic models that have no validators."""
    return [
        User(
            id=number,
            name=f"user {number}",
            email=f"user-{number}@example.com",
            score=number / 7,
            is_active=number % 2 == 0,
        )
        for number in range(count)
    ]


def make_statement() -> Statement:
    """Return a pydantic model with `INVOICES` invoices, each of which has a validator and five more models."""
    random = Random(1)

    def make_item() -> Item:
        price = Decimal(random.randrange(10**5)) / 100
        return Item(sku=f"SKU-{random.randrange(10**5)}", quantity=random.randint(1, 9), price=price)

    invoices = [
        Invoice(
            id=UUID(int=random.getrandbits(128)),
            issued_at=datetime(2027, 1, 1, tzinfo=UTC) + timedelta(hours=user.id),
            user=user,
            items=[make_item() for _ in range(4)],
        )
        for user in make_users(INVOICES)
    ]
    return Statement(invoices=invoices)


async def echoing[T](echo: Callable[[T], Awaitable[object]], value: T) -> Workload:
    """Return a workload that echoes `value`, after checking once that it comes back unchanged."""
    if await echo(value) != value:
        raise RuntimeError("the echo differs from the message")
    return repeated(lambda: echo(value))
