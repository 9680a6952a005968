"""Tests that values that are slow to decode are refused from clients, but stay readable once stored."""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from enum import IntFlag
from typing import Any
from zoneinfo import ZoneInfo, available_timezones

import msgpack
import pytest
from pydantic import BaseModel

from casty import SerializationError
from casty.base import _protocol as p
from casty.replicated.store.ids import derive, fingerprint
from casty.serialization.packing import decoding_cost, unpack_untrusted
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec

MODULUS = 2**61 - 1
"""Numbers that differ by a multiple of this share a hash."""


class Permission(IntFlag):
    READ = 1


class Order(BaseModel):
    count: int = 0
    tags: set[int] = set()
    prices: dict[int, Decimal] = {}


@dataclass(frozen=True)
class Key:
    number: int
    label: int = field(hash=False)


@dataclass
class Box:
    content: Any = None


def codec(mode: CodecMode = CodecMode.STATE) -> ValueCodec:
    types = TypeRegistry()
    for cls in (Permission, Order, Key, Box):
        types.register(cls, cls.__name__)
    return ValueCodec(types, mode)


def packed(code: int, body: object) -> msgpack.ExtType:
    return msgpack.ExtType(code, msgpack.packb(body))


def record(name: str, fields: dict[str, object]) -> msgpack.ExtType:
    return packed(p.EXT_DATACLASS, [name, fields])


def colliding(count: int) -> list[int]:
    return [1 + MODULUS * index for index in range(count)]


def crowding_keys() -> list[int]:
    """Return integers that make a dict slow to build, although their hashes are distinct.

    In a dict with 8,192 slots, 1,500 of them each probe more than 1,500 slots.
    """
    size = 8192
    chain = [0]
    while len(chain) < 3500:
        chain.append((5 * chain[-1] + 1) % size)
    position = {slot: index for index, slot in enumerate(chain)}

    def joins_chain_early(key: int) -> bool:
        slot = key % size
        while key and slot in position:
            key >>= 5
            slot = (5 * slot + key + 1) % size
        return position.get(slot, size) < 2000

    return chain + list(itertools.islice(filter(joins_chain_early, itertools.count(size)), 1500))


def crowding_elements() -> list[set[int]]:
    """Return sets whose elements have distinct hashes, but start by probing the same slots."""
    return [{index << 49 for index in range(4000)}] * 40


def nested_sets(depth: int) -> object:
    return frozenset({nested_sets(depth - 1)}) if depth else 0


SLOW: dict[str, Callable[[], object]] = {
    "str and bytes": lambda: set(itertools.product(["a", b"a"], repeat=5)),
    "unhashed field": lambda: {Key(number, number) for number in colliding(17)},
    "NaN": lambda: {(float("nan"), number) for number in colliding(17)},
    "long int and Decimal": lambda: {1 + (MODULUS << 100): 0, Decimal(1): 0},
    "float and Decimal": lambda: {2.0**-610, Decimal(1)},
    "collisions within collisions": lambda: {frozenset({-1, -2, number}) for number in colliding(2)},
    "nested frozensets": lambda: {nested_sets(3)},
    "dict probes": lambda: dict.fromkeys(crowding_keys()),
    "set probes": crowding_elements,
    "wide flag": lambda: Permission(1 << 100),
}


@pytest.mark.extended
@pytest.mark.parametrize("mode", [CodecMode.STATE, CodecMode.COMMAND, CodecMode.REPLY])
@pytest.mark.parametrize("name", SLOW)
@pytest.mark.slow_except("*.STATE", "NaN-*")
def test_values_that_are_slow_to_decode_are_refused_from_clients_but_stay_readable(
    name: str, mode: CodecMode
) -> None:
    """CLIENT-6: Decoding with a client's limits refuses values such as sets of colliding keys, while decoding
    without them returns the same bytes intact.
    """
    values = codec(mode)
    data = values.encode([SLOW[name]()])
    with pytest.raises(SerializationError, match="too slow to decode"):
        values.decode_limited(data)
    assert values.encode(values.decode(data)) == data
    assert values.encode(values.decode_request(data)) == data


@pytest.mark.parametrize(
    "keys",
    [
        range(5000),
        [index / 8 for index in range(2000)],
        [index << 32 for index in range(2000)],
        list(itertools.product(range(-2, 1), repeat=4)),
        [frozenset(each) for each in itertools.combinations(range(-3, 4), 3)],
        [nested_sets(2), "", 0, Decimal(-1), -2, 0.5, 1 << 4096, Permission(1 << 63)],
    ],
)
def test_ordinary_keys_are_accepted_from_clients(keys: Iterable[object]) -> None:
    values = codec()
    value = [set(keys), dict.fromkeys(keys)]
    assert values.decode_limited(values.encode(value)) == value


@pytest.mark.extended
def test_hash_collision_budget_is_shared_by_all_maps_in_a_value() -> None:
    """[CLIENT-6] A client cannot evade the limit on hash collisions by spreading its colliding keys over
    many small maps.
    """
    values = codec()
    part = [dict.fromkeys(index << 46 for index in range(2000)), Box()]
    for _ in range(30):
        assert values.decode_limited(values.encode(part)) == part
    with pytest.raises(SerializationError, match="crowd the same slots"):
        values.decode_limited(values.encode([part] * 30))


@pytest.mark.extended
def test_undecoded_client_bytes_cannot_flood_a_dict() -> None:
    """[CLIENT-6] Code that reads a client's bytes without the value codec builds no dict of colliding keys.

    `fingerprint` hashes such a map as raw bytes, and `unpack_untrusted` refuses it.
    """
    data = msgpack.packb(dict.fromkeys(crowding_keys()))
    assert fingerprint(data) == derive(data)
    with pytest.raises(SerializationError, match="crowd the same slots"):
        unpack_untrusted(data)


@pytest.mark.parametrize(
    "fields",
    [
        {"count": packed(p.EXT_DECIMAL, "1E+5000")},
        {"count": packed(p.EXT_DECIMAL, "1E-5000")},
        {"tags": list(range(300))},
        {"prices": {str(number): 0 for number in colliding(300)}},
    ],
)
def test_client_value_that_pydantic_would_convert_slowly_is_refused(fields: dict[str, object]) -> None:
    """CLIENT-6: A client's model is refused if pydantic would have to convert a Decimal with a huge exponent to
    an int, or a large collection to another element or container type.
    """
    with pytest.raises(SerializationError, match="too slow to decode"):
        codec(CodecMode.MESSAGE).decode_limited(msgpack.packb(record("Order", fields)))


def test_large_models_that_match_their_annotations_are_accepted_from_clients() -> None:
    values = codec(CodecMode.MESSAGE)
    order = Order(tags=set(range(300)), prices=dict.fromkeys(range(300), Decimal("1.50")))
    assert values.decode_limited(values.encode(order)) == order


def test_long_integers_and_nested_dataclasses_have_a_high_decoding_cost() -> None:
    """CLIENT-6: An integer's estimated decoding cost grows with the square of its length, and a large list
    inside 80 nested dataclasses exceeds the cost limit.
    """
    assert decoding_cost(codec().encode(1 << (8 * 6400 - 2)), 1 << 30) == 8 + 6400 // 256 + 6400**2 // 128
    nested: object = [0] * 10_000
    for _ in range(80):
        nested = Box(nested)
    assert decoding_cost(codec().encode(nested), p.WEIGHT_MAX) > p.WEIGHT_MAX


def test_nested_optional_fields_are_not_decoded_exponentially_often() -> None:
    """[COMMIT-8] A value inside ten nested optional fields is decoded at most twice.

    Each field is followed by a map with an integer key, which must not restart decoding at every level.
    """
    made: list[object] = []

    def make_ref(node_id: str, address: str) -> None:
        made.append(address)

    types = TypeRegistry()
    types.register(Box, "Box")
    data = msgpack.packb(packed(p.EXT_REF, ["node", "actor"]))
    for _ in range(10):
        data = msgpack.packb([record("Box", {"content?": data}), {0: 0}])
    ValueCodec(types, CodecMode.STATE, make_ref=make_ref).decode(data)
    assert len(made) <= 2


def test_time_zones_are_read_from_disk_once() -> None:
    """A value that alternates between more zones than `ZoneInfo` caches does not load them again."""
    values = codec()
    names = sorted(available_timezones())[:20]
    messages = [values.encode(datetime(2020, 1, 1, tzinfo=ZoneInfo(name))) for name in names]
    first: Any = values.decode(messages[0])
    reference = weakref.ref(first.tzinfo)
    del first
    for message in messages[1:]:
        values.decode(message)
    assert reference() is not None
