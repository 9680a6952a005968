"""The library, the suite's independent codec and the golden vectors agree on tables and shared objects."""

import datetime
import json
import random
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import pytest

from casty.base import _protocol as p
from casty.serialization.expansion import expand, plain_form
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from conformance.wire.msgpack_reader import read
from conformance.wire.value import pack, unpack
from tests.support import for_each
from tests.wire.nodes import frame_of, value_codec
from tests.wire.vectors import SPEC, VALID, id_of, wire_of


class Size(Enum):
    SMALL = 1
    LARGE = 2


@dataclass
class ParcelWithANameThatIsLongEnoughToNeedMorePadding:
    content: Any
    size: Size = Size.SMALL
    note: str = "fragile"


Parcel = ParcelWithANameThatIsLongEnoughToNeedMorePadding

SCALARS = [
    lambda n: n,
    lambda n: f"tea {n}",
    lambda n: None,
    lambda n: 2**70 + n,
    lambda n: Size(1 + n % 2),
    lambda n: datetime.datetime(2024, 2, 1 + n, tzinfo=datetime.UTC),
    lambda n: datetime.date(2024, 2, 1 + n),
    lambda n: datetime.time(n),
    lambda n: datetime.timedelta(-n, n),
    lambda n: Decimal(n) / 4,
    lambda n: UUID(int=n),
    lambda n: complex(n, 1),
]


def random_kind(rng, depth):
    """Return a function that makes similar values from small numbers, so that a list of them has columns."""
    if depth == 0 or rng.random() < 0.2:
        return rng.choice(SCALARS)
    inner, other = random_kind(rng, depth - 1), rng.choice(SCALARS)
    return rng.choice(
        [
            lambda n: [inner(at) for at in range(n % 3)],
            lambda n: (inner(n), other(n)),
            lambda n: {"é" * 70: inner(n), "b": other(n)},
            lambda n: {at: inner(at) for at in range(n % 3)},
            lambda n: Parcel(inner(n)),
            lambda n: Parcel(inner(n), Size(1 + n % 2), "fragile" if n % 3 else "heavy"),
            lambda n: inner(n) if n % 2 else other(n),
        ]
    )


@for_each("vector", [vector for vector in VALID if "plain" in vector], ids=id_of)
def test_the_plain_form_of_a_vector_is_the_one_that_it_gives(vector):
    """[VALUE-14] [VALUE-15]"""
    assert plain_form(frame_of(wire_of(vector)).payload).hex() == vector["plain"]


@pytest.mark.extended
def test_the_suite_reads_the_tables_of_the_library_as_the_library_does():
    """[VALUE-14] In particular, the library writes enough padding."""
    registry = TypeRegistry()
    codec = value_codec(registry)
    tables = 0
    for seed in range(300):
        rng = random.Random(seed)
        items = list(map(random_kind(rng, 6), range(rng.randint(6, 12))))
        data = codec.encode(rng.choice([items, tuple(items), dict(enumerate(items))]))
        tables += read(data).code == p.EXT_TABLE
        problems = []
        value = unpack(data, read(data), problems)
        assert problems == [], seed
        assert pack(value) == expand(data), seed
    assert tables > 200


def test_the_attributes_of_the_vector_share_one_object():
    """[VALUE-16]"""
    vectors = json.loads((SPEC / "vectors" / "replicas.json").read_text(encoding="utf-8"))["vectors"]
    [rows] = [vector["attributes"] for vector in vectors if vector["id"] == "ATTRIBUTES-SHARED"]
    codec = ValueCodec(TypeRegistry(), mode=CodecMode.STATE)
    objects = {}

    current, (first, second) = (codec.decode_sharing(bytes.fromhex(row["data"]), objects) for row in rows)

    assert current == second == ["tea"]
    assert first is current
    assert second is not current
