"""Tests that values that are slow to decode are refused from clients, but stay readable once stored."""

import bisect
import itertools
import operator
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from enum import IntFlag
from typing import Any, ClassVar, NamedTuple
from zoneinfo import ZoneInfo, available_timezones

import msgpack
import pytest
from pydantic import BaseModel, field_validator

from casty import ApplicationError, SerializationError
from casty.base import _protocol as p
from casty.replicated.store.ids import derive, fingerprint
from casty.serialization.dataclass_codec import deep_copy
from casty.serialization.decoding_cost import decoding_cost
from casty.serialization.extensions import COLLECTIONS
from casty.serialization.packing import unpack_untrusted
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
    "nested Counters": lambda: nest(["Counter"], 4, 0),
    "nested deques": lambda: nest(["deque"], 4, 0),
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
    assert decoding_cost(codec().encode(1 << (8 * 6400 - 2)), 1 << 30) == 64 + 6400 // 32 + 6400**2 // 16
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


class Leaf:
    """The innermost part of a nested value, which counts the operations that reach it."""

    OPERATIONS_MAX: ClassVar[int] = 4 * p.DEPTH_MAX
    """Allows a few operations for each level of nesting. Doubling at each level exceeds it after ten."""
    operations: ClassVar[int] = 0

    def __init__(self, number: int) -> None:
        Leaf.count()
        self.number = number

    @staticmethod
    def count() -> None:
        Leaf.operations += 1
        if Leaf.operations > Leaf.OPERATIONS_MAX:
            raise RuntimeError("too many operations")  # an exponential algorithm would never finish

    def __eq__(self, other: object) -> bool:
        Leaf.count()
        return isinstance(other, Leaf) and self.number == other.number

    def __hash__(self) -> int:
        Leaf.count()
        return 0  # makes sets and dicts compare unequal leaves

    def __repr__(self) -> str:
        Leaf.count()
        return "Leaf"

    def __deepcopy__(self, memo: object) -> Leaf:
        return Leaf(self.number)

    def encode(self) -> int:
        Leaf.count()
        return self.number


@dataclass(frozen=True)
class Frozen:
    content: Any


@dataclass
class WithPostInit:
    content: Any

    def __post_init__(self) -> None:
        """Make the decoder copy and compare the field, to find out whether this method has changed it."""


class Row(NamedTuple):
    content: Any


class Validated(BaseModel):
    content: Any

    @field_validator("content")
    @classmethod
    def accept(cls, content: object) -> object:
        return content


@dataclass
class Custom:
    """A class that is registered with `encode` and `decode`, so the decoder cannot see its fields."""

    content: Any


class WrappingError(ApplicationError):
    pass


CONTAINERS: dict[str, Callable[[Any], object]] = {
    "list": lambda item: [item],
    "tuple": lambda item: (item,),
    "set": lambda item: {item},
    "frozenset": lambda item: frozenset({item}),
    "deque": lambda item: deque([item]),
    "dict": lambda item: {"key": item},
    "dict key": lambda item: {item: 1},
    "defaultdict": lambda item: defaultdict(list, key=item),
    "Counter": lambda item: Counter({"key": item}),
    "Counter key": lambda item: Counter({item: 1}),
    "dataclass": Frozen,
    "post-init": WithPostInit,
    "named tuple": Row,
    "model": lambda item: Validated(content=item),
    "custom": Custom,
    "error": WrappingError,
}
"""Every way in which a client's value can contain another value."""


def nest(containers: Iterable[str], depth: int, value: object) -> object:
    """Wrap `value` in `depth` containers, taking the names in `containers` in rotation."""
    for name in itertools.islice(itertools.cycle(containers), depth):
        value = CONTAINERS[name](value)
    return value


def cheaply[T](operation: Callable[..., T], *arguments: object) -> T:
    """Call `operation`, and fail if it reaches a `Leaf` too often, even if it handles the leaf's error."""
    Leaf.operations = 0
    try:
        return operation(*arguments)
    finally:
        operations, Leaf.operations = Leaf.operations, 0
        assert operations <= Leaf.OPERATIONS_MAX, f"{operation} is too slow"


def check_deepest_accepted_value(containers: Iterable[str], mode: CodecMode) -> None:
    """Nest `containers` as deeply as a client may, and check that everything a node does with that is cheap."""
    types = TypeRegistry()
    for cls in (Frozen, WithPostInit, Row, Validated, WrappingError):
        types.register(cls)
    types.register(Leaf, encode=Leaf.encode, decode=Leaf)
    types.register(Custom, encode=lambda custom: custom.content, decode=Custom)
    values = ValueCodec(types, mode)

    def receive(depth: int, number: int) -> object:
        sent = cheaply(nest, containers, depth, Leaf(number))
        return cheaply(values.decode_limited, cheaply(values.encode, sent))

    def is_refused(depth: int) -> bool:
        try:
            receive(depth, 0)
        except SerializationError, TypeError:  # a TypeError means that a key is not hashable
            return True
        return False

    # Search upward, because the sender's own test decoding has no limits, and may be slow far beyond them.
    too_deep = 2
    while not is_refused(too_deep):
        too_deep *= 2
    depth = bisect.bisect_left(range(too_deep), True, lo=too_deep // 2, key=is_refused) - 1
    assert depth >= 1
    value = receive(depth, 0)
    cheaply(operator.eq, value, receive(depth, 0))
    cheaply(operator.eq, value, receive(depth, 1))
    cheaply(values.decode, cheaply(values.encode, value))
    cheaply(values.copier.copy, value, object)
    cheaply(deep_copy, value)
    with suppress(RecursionError):  # the deepest values may exceed Python's limit, which is quick too
        assert len(cheaply(repr, value)) < 100 * depth
    with suppress(TypeError):  # the value is not hashable
        cheaply(hash, value)


def test_every_supported_collection_is_among_the_nested_containers() -> None:
    assert {type(wrap(0)) for wrap in CONTAINERS.values()} >= COLLECTIONS.keys()


@pytest.mark.extended
@pytest.mark.parametrize("mode", [CodecMode.MESSAGE, CodecMode.STATE])
@pytest.mark.parametrize("container", CONTAINERS)
def test_container_nested_to_the_limit_is_cheap_to_handle(container: str, mode: CodecMode) -> None:
    """CLIENT-6: Decoding, comparing, hashing, copying, printing and encoding never take exponential time."""
    check_deepest_accepted_value([container], mode)


@pytest.mark.extended
@pytest.mark.parametrize("mode", [CodecMode.MESSAGE, CodecMode.STATE])
@pytest.mark.parametrize("containers", list(itertools.combinations(CONTAINERS, 2)), ids=" in ".join)
@pytest.mark.slow_except("*deque*.STATE", "*Counter in*.STATE")
def test_mixed_containers_nested_to_the_limit_are_cheap_to_handle(
    containers: tuple[str, str], mode: CodecMode
) -> None:
    """CLIENT-6: A client cannot evade a limit on nesting by alternating between two containers."""
    check_deepest_accepted_value(containers, mode)


def test_only_the_nesting_of_counters_and_deques_is_limited() -> None:
    """CLIENT-6: Neither the siblings of a collection nor an earlier, refused value count toward its depth."""
    values = codec()
    with pytest.raises(SerializationError, match="nested more than 3 deep; use dicts and lists"):
        values.decode_limited(values.encode(nest(["Counter", "deque"], 4, 0)))
    siblings = [nest(["Counter", "deque"], 3, 0)] * 10
    assert values.decode_limited(values.encode(siblings)) == siblings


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
