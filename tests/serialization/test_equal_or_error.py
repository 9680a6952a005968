"""A value arrives equal to what was sent, or someone gets an error. This holds alone and in a table."""

import io
import logging
import re
import threading
from dataclasses import dataclass, field, make_dataclass
from enum import Enum
from functools import cached_property
from io import BytesIO

import pydantic
import pytest
from pydantic import BaseModel, field_validator, model_validator

from casty import SerializationError
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec

every_mode = pytest.mark.parametrize("mode", CodecMode)
alone_and_in_a_table = pytest.mark.parametrize("count", [1, 6])


def codec_with(cls, mode=CodecMode.MESSAGE):
    types = TypeRegistry()
    types.register(cls, "shop:Thing")
    return ValueCodec(types, mode)


@every_mode
@alone_and_in_a_table
def test_enum_members_go_by_name(mode, count):
    """[VALUE-10] Inserting a member changes no other, an alias renames one, and an unknown name is an error."""
    old = Enum("Stage", ["CANARY", "PROD"])
    data = codec_with(old, mode).encode([old.CANARY] * count)
    inserted = Enum("Stage", ["TEST", "CANARY", "PROD"])
    assert codec_with(inserted, mode).decode(data) == [inserted.CANARY] * count
    aliased = Enum("Stage", {"EARLY": 5, "CANARY": 5})
    assert codec_with(aliased, mode).decode(data) == [aliased.EARLY] * count
    with pytest.raises(SerializationError, match="no member 'CANARY'"):
        codec_with(Enum("Stage", ["EARLY", "PROD"]), mode).decode(data)


@dataclass
class Order:
    count: int


@dataclass
class Doubled(Order):
    def __post_init__(self):
        self.double = 2 * self.count


@every_mode
@alone_and_in_a_table
def test_public_attribute_is_refused_unless_the_receiver_recomputes_it(mode, count):
    for cls in (Order, Doubled):
        codec = codec_with(cls, mode)
        orders = [cls(4) for _ in range(count)]
        assert vars(codec.decode(codec.encode(orders))[-1]) == vars(orders[-1])
        orders[-1].double = 30
        with pytest.raises(SerializationError, match=rf"list\[{count - 1}\]: .*'double' .* would be lost"):
            codec.encode(orders)


class Lines:
    def __init__(self):
        self.prices = []


@dataclass
class Cart:
    owner: str

    def __post_init__(self):
        self._prices = []
        self._lines = Lines()
        self._lock = threading.Lock()
        self._locks = [threading.Lock()]
        self._log = logging.getLogger("cart")
        self._pattern = re.compile(self.owner)
        self._paid = threading.Event()
        self._weight = float("nan")
        self._receipt = io.StringIO()
        self._describe = self.__repr__
        self._discount = lambda: len(self.owner)

    @cached_property
    def _greeting(self):
        return f"Hello, {self.owner}"


@every_mode
@alone_and_in_a_table
@pytest.mark.parametrize(
    "change",
    [
        lambda cart: cart._prices.append(30),
        lambda cart: cart._lines.prices.append(30),
        lambda cart: setattr(cart, "_total", 30),
        lambda cart: cart._receipt.write("30"),
        lambda cart: setattr(cart, "_discount", lambda: 30),
    ],
    ids=["in a list", "in another object", "a new attribute", "in a buffer", "another function"],
)
def test_private_attribute_is_refused_unless_the_receiver_recomputes_it(mode, count, change):
    """[VALUE-8] Locks, loggers and a cached property hold no data, so they do not stop a value."""
    codec = codec_with(Cart, mode)
    carts = [Cart("ann") for _ in range(count)]
    assert carts[-1]._greeting == codec.decode(codec.encode(carts))[-1]._greeting
    change(carts[-1])
    with pytest.raises(SerializationError, match=r"'_\w+' .* would be lost.* field, or as a cached_property"):
        codec.encode(carts)


NOT_GIVEN = sentinel("NOT_GIVEN")


@dataclass(frozen=True)
class Patch:
    name: str
    limit: int = NOT_GIVEN

    @staticmethod
    def migrate(stored):
        return {"limit": 7} | stored


class PatchModel(BaseModel):
    name: str
    limit: int | pydantic.MISSING = pydantic.MISSING


@every_mode
@alone_and_in_a_table
@pytest.mark.parametrize(("cls", "default"), [(Patch, NOT_GIVEN), (PatchModel, pydantic.MISSING)])
def test_a_field_arrives_with_its_sentinel_default(mode, count, cls, default):
    """[VALUE-12] `migrate` does not take the field for one that an older version lacked."""
    codec = codec_with(cls, mode)
    sent = [cls(name="a")] * count + [cls(name="b", limit=3), cls(name="c", limit=default)]
    arrived = codec.decode_checked(codec.encode(sent))
    assert arrived == sent
    assert arrived[0].limit is default


def test_a_sentinel_is_refused_outside_the_field_whose_default_it_is():
    with pytest.raises(SerializationError, match=r"Patch\.name: .*NOT_GIVEN can be sent only as a field's own"):
        codec_with(Patch).encode(Patch(NOT_GIVEN))


@alone_and_in_a_table
def test_renamed_field_is_refused_in_messages_and_replies(count):
    """[VALUE-3] The new field's default would replace the value."""
    data = codec_with(Order).encode([Order(12)] * count)
    codec = codec_with(make_dataclass("Order", [("quantity", int, 1)]))
    for decode in (codec.decode, codec.decode_limited, codec.decode_reply):
        with pytest.raises(SerializationError, match="renamed"):
            decode(data)


@alone_and_in_a_table
def test_unknown_field_is_refused_in_a_message_unless_it_has_its_default(count):
    """[VALUE-3] A reply may have any unknown field."""
    new = make_dataclass(
        "Order", ["count", ("dry_run", bool, False), ("tags", list, field(default_factory=list))]
    )
    codec = codec_with(Order)
    assert codec.decode(codec_with(new).encode([new(1)] * count)) == [Order(1)] * count
    data = codec_with(new).encode([*[new(1)] * (count - 1), new(1, dry_run=True)])
    assert codec.decode_reply(data) == [Order(1)] * count
    with pytest.raises(SerializationError, match="no field 'dry_run'"):
        codec.decode(data)


VALIDATED = []


class Leaf(BaseModel):
    name: str
    notes: list[str] = []

    @field_validator("name")
    @classmethod
    def record_and_change(cls, name):
        VALIDATED.append(name)
        if name == "invalid":
            raise ValueError("the name is invalid")
        return name.upper()

    @model_validator(mode="after")
    def change_in_place(self):
        self.notes.append("validated")
        return self


class Tree(Leaf):
    branches: list[Tree] = []
    leaf: Leaf | None = None


def new_tree(name, levels):
    branches = [new_tree(f"{name}.{at}", levels - 1) for at in range(2)] if levels else []
    leaf = Leaf.model_construct(name=f"{name} leaf", notes=[]) if levels == 1 else None
    return Tree.model_construct(name=name, notes=["sent"], branches=branches, leaf=leaf)


@alone_and_in_a_table
@pytest.mark.parametrize("levels", [0, 1, 3])
@pytest.mark.parametrize("beside", [None, {1: "a key that makes the decoder start over"}])
def test_each_validator_runs_once_on_arrival_and_changes_nothing(count, levels, beside):
    codec = ValueCodec(TypeRegistry())
    value = [[new_tree(f"tree {at}", levels) for at in range(count)], beside]
    sent = repr(value)
    VALIDATED.clear()
    data = codec.encode(value)
    assert VALIDATED == []
    assert repr(codec.decode(data)) == repr(value) == sent
    assert len(VALIDATED) == len(set(VALIDATED)) == sent.count("name=")


@alone_and_in_a_table
def test_refused_model_does_not_affect_the_next_value(count):
    codec = ValueCodec(TypeRegistry())
    trees = [new_tree("tree", 2) for _ in range(count)]
    trees[-1].branches[1].leaf.name = "invalid"
    data = codec.encode([trees, 0])
    for invalid, text in ((data, "the name is invalid"), (data[:-1] + b"\xd4\x7f\0", "extension code")):
        with pytest.raises(SerializationError, match=text):
            codec.decode(invalid)
        assert codec.decode(b"\x01") == 1


@pytest.mark.parametrize(
    "ending",
    [b"", b"\0\0", b"\x91" * 300 + b"\0", b"\xd6\xff\0\0\0\1"],
    ids=["truncated", "trailing byte", "too deep", "timestamp"],
)
def test_no_validator_runs_for_a_value_with_a_malformed_ending(ending):
    codec = ValueCodec(TypeRegistry())
    data = codec.encode([[new_tree("tree", 0)] * 100, 0])
    VALIDATED.clear()
    with pytest.raises(SerializationError):
        codec.decode(data[:-1] + ending)
    assert VALIDATED == []


@alone_and_in_a_table
def test_decode_function_runs_once_for_each_value(count):
    decoded = []

    def open_stream(content):
        decoded.append(content)
        return BytesIO(content)

    types = TypeRegistry()
    types.register(BytesIO, "stream", encode=BytesIO.getvalue, decode=open_stream)
    codec = ValueCodec(types)
    data = codec.encode([BytesIO(b"report")] * count)
    decoded.clear()
    codec.decode_limited(data)
    assert decoded == [b"report"] * count


class Reading(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(str_max_length=4)

    level: int = pydantic.Field(gt=0)
    unit: str = "m"


@pytest.mark.parametrize("fields", [{"level": 0}, {"level": "5"}, {"level": 1, "unit": "metres"}])
def test_one_invalid_model_in_a_long_list_is_refused(fields):
    codec = ValueCodec(TypeRegistry())
    readings = [Reading(level=level) for level in range(1, 9)]
    assert codec.decode(codec.encode(readings)) == readings
    data = codec.encode([*readings, Reading.model_construct(**fields)])
    with pytest.raises(SerializationError, match="Reading"):
        codec.decode(data)


@dataclass(eq=False)
class Tally:
    count: int = 0


@dataclass
class Tallied:
    def __post_init__(self):
        self.tally = Tally()
        self.kind = int


class WithBonus:
    __slots__ = ("bonus",)


@dataclass(slots=True)
class Salary(WithBonus):
    amount: int


@pytest.mark.parametrize("mode", CodecMode)
@pytest.mark.parametrize("copies", [1, 8])
@pytest.mark.parametrize(
    ("make", "change", "name"),
    [
        (Tallied, lambda value: setattr(value.tally, "count", 30), "tally"),
        (Tallied, lambda value: setattr(value, "kind", str), "kind"),
        (lambda: Salary(1), lambda value: setattr(value, "bonus", 30), "bonus"),
        (lambda: Reading(level=1), lambda value: vars(value).update(depth=3), "depth"),
    ],
)
def test_an_attribute_of_any_kind_that_would_be_lost_is_refused(mode, copies, make, change, name):
    codec = ValueCodec(TypeRegistry(), mode)
    values = [make() for _ in range(copies)]
    assert codec.decode(codec.encode(values)) == values
    change(values[-1])
    with pytest.raises(SerializationError, match=f"the attribute '{name}' of .* would be lost"):
        codec.encode(values)
