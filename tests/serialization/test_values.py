"""User values arrive as they were sent, or the error names the problem (spec VALUE-*)."""

import dataclasses
import datetime as dt
import enum
import math
import random
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import pytest

from casty.base import _protocol as p
from casty.errors import SerializationError
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import ValueCodec, copy_value
from tests.wire.nodes import Ref, value_codec
from tests.wire.orders import Access, Add, Color, Get, Item, Order

BERLIN = ZoneInfo("Europe/Berlin")


@dataclass
class Node:
    next: object = None


@dataclass
class Account:
    """A dataclass with fields that its constructor does not accept."""

    deposits: list[int]
    balance: int = field(init=False, default=0)
    owner: str = field(init=False)

    def __post_init__(self) -> None:
        self.balance = sum(self.deposits)


@dataclass(frozen=True, slots=True, kw_only=True)
class Frozen:
    a: int
    b: int = field(default=2, init=False)


@dataclass
class Priced:
    """A dataclass with an optional constructor argument that is not stored."""

    net: float
    rate: dataclasses.InitVar[float] = 0.0
    gross: float = field(init=False, default=0.0)

    def __post_init__(self, rate: float) -> None:
        self.gross = self.net * (1 + rate)


class Number(enum.IntEnum):
    ONE = 1


class Word(enum.StrEnum):
    YES = "yes"


def round_trip(value: object) -> Any:
    codec = value_codec()
    return codec.decode(codec.encode(value))


SENT: list[Any] = [
    None,
    True,
    0,
    -(2**63),
    2**64 - 1,
    2**64,
    -(2**63) - 1,
    10**1000,
    1.5,
    -0.0,
    math.inf,
    "",
    "𝄞",
    b"\x00\xff",
    [],
    [1, [2, {}]],
    {"a": {1: {None: {True: b""}}}},
    (),
    (1, (2, [3])),
    {1, "a", (2,), frozenset({3})},
    frozenset(),
    {(1, 2): 3, frozenset({1}): 4, Get(): 5, Color.RED: 6, dt.date(2024, 1, 1): 7},
    Color.PAIR,
    Access.READ | Access.WRITE,
    Access(0),
    Number.ONE,
    Word.YES,
    Order(1, [Item("tea", 2.5)]),
    Node(Node((Node(),))),
    Frozen(a=1),
    dt.datetime(2024, 2, 29, 1, 2, 3, 4),
    dt.datetime(1, 1, 1, tzinfo=dt.UTC),
    dt.datetime(2024, 1, 1, tzinfo=dt.timezone(dt.timedelta(hours=-5, seconds=-30, microseconds=1))),
    dt.datetime(1900, 1, 1, tzinfo=dt.timezone(dt.timedelta(microseconds=-1))),
    dt.time(1, tzinfo=dt.timezone(dt.timedelta(microseconds=500_000))),
    dt.datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN, fold=1),
    dt.date(9999, 12, 31),
    dt.time(23, 59, 59, 999999),
    dt.time(12, tzinfo=dt.UTC),
    dt.time(12, tzinfo=BERLIN, fold=1),
    dt.timedelta(microseconds=-1),
    dt.timedelta.max,
    Decimal("-12.500"),
    Decimal("1E+3"),
    Decimal("sNaN123"),
    UUID(int=2**127),
    1.5 - 2j,
    Ref("n1", "counter"),
    {"ref": [Ref("n1", "@17")]},
]


@pytest.mark.parametrize("value", SENT, ids=lambda value: type(value).__name__)
def test_values_arrive_with_the_same_value_and_type(value: object) -> None:
    """[VALUE-1] [VALUE-5] Values keep their exact type at every depth."""
    again = round_trip(value)
    assert type(again) is type(value)
    assert repr(again) == repr(value) or again == value


def test_a_zone_arrives_as_the_zone_and_not_as_an_offset() -> None:
    """[VALUE-1] A datetime keeps its named zone and its `fold`, so daylight saving time still applies."""
    again = round_trip(dt.datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN, fold=1))
    assert (again.tzinfo, again.fold) == (BERLIN, 1)
    assert again.utcoffset() == dt.timedelta(hours=1)


def test_a_datetime_is_accepted_only_in_its_canonical_form() -> None:
    """[VALUE-1] Every variation of a naive or UTC datetime is either refused or encodes to the same bytes."""
    codec = value_codec()
    naive = "2024-02-29T20:00:00.000000"
    texts = {
        text[:at] + replacement + text[at + 1 :]
        for text in (naive, f"{naive}+00:00")
        for at in range(len(text) + 1)
        for replacement in ("", *"0469 ,-+TZ\n\u0663")
    }
    bodies: list[list[object]] = [[text, 0, None] for text in sorted(texts)]
    bodies += [[naive, fold, zone] for fold in (0, 1, 2, False, None) for zone in (None, "Europe/Berlin", "")]
    accepted = 0
    for body in bodies:
        data = msgpack.packb(msgpack.ExtType(p.EXT_DATETIME, msgpack.packb(body)))
        try:
            value = codec.decode(data)
        except SerializationError:
            continue
        accepted += 1
        assert codec.encode(value) == data, body
    assert 0 < accepted < len(bodies)


def test_a_mutable_buffer_arrives_as_bytes() -> None:
    """[VALUE-1] `bytearray` and `memoryview` are encoded as msgpack bin, which decodes to `bytes`."""
    assert [round_trip(value) for value in (bytearray(b"ab"), memoryview(b"ab"))] == [b"ab", b"ab"]


def test_random_values_arrive_as_they_were_sent() -> None:
    """[VALUE-1] A thousand random nested values round-trip. The assertion message is the failing seed."""
    codec = value_codec()
    for seed in range(1000):
        value = random_value(random.Random(seed), 4)
        again = codec.decode(codec.encode(value))
        assert again == value or repr(again) == repr(value), seed


def random_value(rng: random.Random, depth: int) -> Any:
    leaves = [value for value in SENT[:14] + SENT[30:42] if type(value) not in (list, set)]
    if depth == 0 or rng.random() < 0.3:
        return rng.choice(leaves)
    parts = [random_value(rng, depth - 1) for _ in range(rng.randrange(5))]
    match rng.randrange(5):
        case 0:
            return parts
        case 1:
            return tuple(parts)
        case 2:
            return {rng.choice(("a", 1, b"k", (1, "x"), Color.RED)): part for part in parts}
        case 3:
            return Order(rng.randrange(10), parts, "note")
        case _:
            return Node(parts[0] if parts else None)


NAN = float("nan")
TWINS: list[tuple[object, object]] = [
    (1, 1.0),
    (True, 1),
    (False, 0.0),
    (0.0, -0.0),
    (2**64, 2.0**64),
    (Decimal(1), 1),
    (NAN, NAN),
    ((1, 2), (1.0, 2)),
    (1, Number.ONE),
]


@pytest.mark.parametrize("twins", TWINS, ids=str)
@pytest.mark.parametrize("within", [0, 1, 300], ids=["alone", "in a tuple", "in a large payload"])
def test_a_map_or_set_loses_no_entry_in_silence(twins: tuple[object, object], within: int) -> None:
    """[VALUE-6] Another language may distinguish 1 from 1.0, so keys that are equal in Python are refused."""
    codec = value_codec()
    one, other = (codec.encode(twin) for twin in twins)
    for data in (b"\x82" + one + b"\xa1x" + other + b"\xa1y", packed_set(b"\x92" + one + other)):
        if within:
            items = b"\xdc" + within.to_bytes(2) + data + msgpack.packb("x" * 90) * (within - 1)
            data = msgpack.packb(msgpack.ExtType(p.EXT_TUPLE, items))
        with pytest.raises(SerializationError, match="two of the collection's 2 keys or elements are equal"):
            codec.decode(data)


def packed_set(items: bytes) -> bytes:
    data: bytes = msgpack.packb(msgpack.ExtType(p.EXT_SET, items))
    return data


def test_nested_maps_with_non_string_keys_decode_in_linear_time() -> None:
    """[VALUE-6] Nested maps with non-string keys are decoded at most twice in total, not twice per level."""
    made = 0

    def make(node_id: str, address: str) -> Ref:
        nonlocal made
        made += 1
        return Ref(node_id, address)

    value: object = Ref("n1", "a")
    for _ in range(60):
        value = ({1: value},)
    codec = ValueCodec(TypeRegistry(), make_ref=make)
    codec.decode(value_codec().encode(value))
    assert made == 2


# Dataclasses are rebuilt through their constructor, even if the sender's fields differ.


def test_the_constructor_runs_and_then_other_fields_are_restored() -> None:
    """[VALUE-1] `__post_init__` runs, but a field that it computes then gets the sender's value."""
    sent = Account([1, 2])
    sent.balance, sent.owner = 77, "ann"
    assert vars(round_trip(sent)) == {"deposits": [1, 2], "balance": 77, "owner": "ann"}


def test_a_field_that_is_not_set_and_need_not_be_is_left_out() -> None:
    """[VALUE-3] A field declared with `init=False` may be absent."""
    assert vars(round_trip(Account([1]))) == {"deposits": [1], "balance": 1}


def test_init_only_argument_may_have_a_default() -> None:
    """[VALUE-1] The constructor gets the default, and the field computed from the argument is then restored."""
    assert round_trip(Priced(100.0, rate=0.5)).gross == 150.0


def test_a_frozen_slotted_class_is_restored_too() -> None:
    """[VALUE-1] Restoring a field bypasses the `__setattr__` of a frozen class."""
    sent = Frozen(a=1)
    object.__setattr__(sent, "b", 9)
    assert round_trip(sent).b == 9


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"name": "tea"}, "Item is missing the field 'price', which has no default"),
        ({"name": "tea", 1: 2}, "Item has a field whose name is not a str"),
        ({}, "Item is missing the field 'name', which has no default"),
    ],
)
def test_a_field_that_nothing_fills_is_named(fields: dict[Any, Any], text: str) -> None:
    """[VALUE-3] The BAD_MESSAGE error names the missing field."""
    registry = TypeRegistry()
    registry.register(Item, "Item")
    data = msgpack.packb(msgpack.ExtType(p.EXT_DATACLASS, msgpack.packb(["Item", fields])))
    with pytest.raises(SerializationError, match=text):
        value_codec(registry).decode(data)


def test_constructor_exception_becomes_a_serialization_error() -> None:
    """[VALUE-3] [VALUE-4] An exception that a constructor raises during decoding is reported as
    `SerializationError`.
    """
    sender = value_codec()
    data = sender.encode(Add(1001)).replace((1001).to_bytes(2), (1000).to_bytes(2))
    with pytest.raises(
        SerializationError, match=r"orders:Add could not be created: ValueError: 1000 is too much"
    ):
        sender.decode(data)


# Actor references and copies.


def test_a_ref_is_its_node_and_its_address() -> None:
    """[VALUE-5] The codec leaves it to the `make_ref` callback to decide whether the actor is local."""
    data = value_codec().encode(Ref("n1", "counter"))
    assert msgpack.unpackb(data) == msgpack.ExtType(p.EXT_REF, msgpack.packb(["n1", "counter"]))
    with pytest.raises(SerializationError, match="refs are not supported in this context"):
        ValueCodec(TypeRegistry()).decode(data)


def test_without_refs_a_ref_is_like_any_other_object() -> None:
    """[VALUE-5] A codec that was configured without references cannot send one."""
    with pytest.raises(SerializationError, match=r"cannot send a value of type tests\.wire\.nodes\.Ref"):
        ValueCodec(TypeRegistry()).encode(Ref("n1", "a"))


def test_unreachable_actor_ref_cannot_be_sent() -> None:
    """[VALUE-5] Encoding an actor reference fails if no other node could reach the actor."""
    here = Ref("n1", "a")
    codec = ValueCodec(TypeRegistry(), ref_parts=lambda value: here.parts if value is here else None)
    assert codec.encode([here])
    with pytest.raises(
        SerializationError, match=r"cannot send Ref\('n2', 'b'\), because no other node could reach it"
    ):
        codec.encode(Ref("n2", "b"))


def test_a_copy_is_what_another_node_would_get() -> None:
    """[VALUE-1] A copy is equal but shares nothing, and copying refuses whatever could not be sent."""
    order = Order(1, [Item("tea", 2.5)])
    copy = copy_value(order)
    assert copy == order
    assert copy.items is not order.items
    assert copy_value((Color.RED, b"")) == (Color.RED, b"")
    with pytest.raises(SerializationError, match=r"Node\.next: cannot send a value of type object"):
        copy_value(Node(object()))


def test_copy_value_shares_instances_of_the_keep_class() -> None:
    """[VALUE-5] `copy_value(..., keep=Ref)` leaves each actor reference in the copy as the same object."""
    ref = Ref("n1", "a")
    copy = copy_value([ref, {"again": ref}], keep=Ref)
    assert copy[0] is copy[1]["again"] is ref
    with pytest.raises(
        SerializationError, match=r"list\[0\]: cannot send a value of type tests.wire.nodes.Ref"
    ):
        copy_value([ref])


def test_peer_data_is_truncated_in_error_messages() -> None:
    """[ERROR-1] An error about a megabyte of data still fits in one line."""
    for value in ("x" * 10**6, list(range(10**4)), {"k": "v" * 10**6}, b"b" * 10**6, 10**400, None, 1.5, Get()):
        data = msgpack.packb(msgpack.ExtType(p.EXT_DATE, value_codec().encode(value)))
        with pytest.raises(SerializationError) as caught:
            value_codec().decode(data)
        assert len(str(caught.value)) < 250
