"""Values that cannot be sent: the error says what, where and why (spec VALUE-1, PAYLOAD-6)."""

import cProfile
import dataclasses
import datetime as dt
import enum
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgpack
import pytest

from casty.errors import SerializationError
from casty.serialization.registry import TypeRegistry
from tests.wire.nodes import value_codec
from tests.wire.orders import Item, Order


@dataclass
class Node:
    next: object = None


@dataclass
class Seeded:
    """A dataclass with a required constructor argument that is not stored."""

    seed: dataclasses.InitVar[int]


@dataclass
class Half:
    """A dataclass from which a test deletes a required field."""

    left: int
    right: int


class Held(enum.Enum):
    NAMED = object()

    @classmethod
    def _missing_(cls, value: object) -> Held:
        member = object.__new__(cls)
        member._value_ = value
        return member


@dataclass
class Stack(list[int]):
    name: str = ""


class Table(dict[str, int]):
    pass


class Zone(dt.tzinfo):
    def utcoffset(self, when: dt.datetime | None) -> None:
        return None

    dst = utcoffset

    def tzname(self, when: dt.datetime | None) -> str:
        return "somewhere"


def encoding_error(value: object) -> str:
    """Return the message of the error that encoding `value` raises."""
    with pytest.raises(SerializationError) as caught:
        value_codec().encode(value)
    return str(caught.value)


def round_trip(value: object) -> Any:
    codec = value_codec()
    return codec.decode(codec.encode(value))


TIMESTAMP: Any = msgpack.unpackb(b"\xd6\xff\x00\x00\x00\x01")
UNSENDABLE: Any = object()
make_enum: Any = enum.Enum
ODD: Any = make_enum("Odd", {"A": object()})


@dataclass
class Box[T]:
    content: T


def local_class() -> Any:
    @dataclass
    class Local:
        pass

    return Local()


class Shadowed:
    """A class whose name is shared by `Shadow`."""


Shadow: Any = dataclasses.make_dataclass("Shadowed", [], module=__name__)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (object(), "cannot send a value of type object"),
        (
            Order(1, [Item("a", 1), Item("b", UNSENDABLE)]),
            "Order.items[1].price: cannot send a value of type object",
        ),
        ([1, {"k": (2, UNSENDABLE)}], "list[1]['k'][1]: cannot send a value of type object"),
        (
            {"a": Table()},
            "dict['a']: cannot send a value of type tests.serialization.test_unsendable.Table: "
            "it would arrive as a plain dict, so send that",
        ),
        ([Box], "list[0]: cannot send a value of type type: the value is a class; send an instance of it"),
        ({(1, range(3)): 2}, "dict[key tuple][1]: cannot send a value of type range"),
        ({5: [len]}, "dict[5][0]: cannot send a value of type builtin_function_or_method"),
        ([Held(object())], "list[0].value: cannot send a value of type object"),
        ({object()}, "set[0]: cannot send a value of type object"),
        (Box(len), "Box.content: cannot send a value of type builtin_function_or_method"),
        (ValueError("x"), "cannot send a value of type ValueError"),
        (
            ODD.A,
            "<enum 'Odd'> cannot be looked up under the name tests.serialization.test_unsendable:Odd; "
            "give the class a unique name with register_type(cls, name)",
        ),
        (Stack("name"), "Stack is a dataclass that inherits from a built-in type"),
        (
            Seeded(3),
            "Seeded cannot be created from its fields: its constructor needs 'seed', which is not a field",
        ),
        (
            local_class(),
            "local_class.<locals>.Local is local to a function, so no other node can find it; "
            "define it in a module or register it by name",
        ),
        (Shadow(), "cannot be looked up under the name tests.serialization.test_unsendable:Shadowed"),
        (
            {"k": ["\ud800"]},
            "dict['k'][0]: the str '\\ud800' cannot be sent as UTF-8: it has an unpaired surrogate at 0",
        ),
        ([dt.datetime(2024, 1, 1, tzinfo=Zone())], "list[0]: the value's tzinfo"),
        (memoryview(b"abcd")[::2], "memoryview: "),
        (TIMESTAMP, "cannot send a value of type msgpack.ext.Timestamp"),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, str) else "",
)
def test_error_gives_the_path_to_the_unsendable_value(value: object, text: str) -> None:
    """[VALUE-1] The error names the value, its path and the remedy."""
    said = encoding_error(value)
    assert text in said
    assert not said.endswith(".")


def cyclic_list() -> list[object]:
    items: list[object] = []
    items.append(items)
    return items


@pytest.mark.parametrize("make_fault", [object, lambda: Node(object()), lambda: {"a": "\ud800"}, cyclic_list])
@pytest.mark.parametrize("position", [0, 255, 256, 700])
def test_fault_in_a_large_value_is_located(make_fault: Callable[[], object], position: int) -> None:
    rows: list[object] = [{"id": number} for number in range(700)]
    rows.insert(position, make_fault())
    path, _, reason = encoding_error(Node({"before": [0] * 600, "rows": rows})).partition(": ")
    assert path.startswith(f"Node.next['rows'][{position}]")
    assert encoding_error(make_fault()).endswith(reason)


@pytest.mark.parametrize("depth", [0, 100])
def test_refusing_a_large_value_does_not_examine_each_part(depth: int) -> None:
    """The search blocks the event loop. Encoding each part of these rows takes dozens of calls per row."""
    rows = [{"id": number, "name": "tea"} for number in range(10_000)]
    value: object = [*rows, object()]
    for _ in range(depth):
        value = [value]
    with cProfile.Profile(builtins=False) as profile:
        assert "cannot send a value of type object" in encoding_error(value)
    assert sum(entry.callcount for entry in profile.getstats()) < 2 * len(rows)


def test_error_for_a_cyclic_value_truncates_the_path() -> None:
    """[VALUE-1] [PAYLOAD-6] The error for a cyclic value truncates the path, and suggests that the value
    contains itself.
    """
    items: list[object] = [1]
    items.append(items)
    node = Node()
    node.next = {"back": node}
    assert (
        encoding_error(items)
        == "list" + "[1]" * 38 + "[1…: nested deeper than 256 levels; perhaps it contains itself"
    )
    assert encoding_error(node).startswith("Node.next['back'].next['back'].next")


@pytest.mark.parametrize("levels", [255, 256, 257, 300, 600])
def test_lists_nest_to_the_limit_and_no_further(levels: int) -> None:
    """[PAYLOAD-6] The limit is 256 levels, for both encoding and decoding."""
    value: Any = []
    for _ in range(levels - 1):
        value = [value]
    data = b"\x91" * (levels - 1) + b"\x90"
    if levels <= 256:
        assert value_codec().encode(value) == data
        assert value_codec().decode(data) == value
    else:
        assert "nested deeper than 256 levels" in encoding_error(value)
        with pytest.raises(SerializationError, match="nested"):
            value_codec().decode(data)


@pytest.mark.parametrize(("nodes", "fits"), [(85, True), (86, False), (200, False), (5000, False)])
def test_a_dataclass_is_three_levels(nodes: int, fits: bool) -> None:
    """[PAYLOAD-6] The extension value, its array and its map of fields each count as one level."""
    value: Any = Node()
    for _ in range(nodes - 1):
        value = Node(value)
    if fits:
        assert round_trip(value) == value
    else:
        assert encoding_error(value).endswith("nested deeper than 256 levels; perhaps it contains itself")


def test_date_does_not_count_as_a_nesting_level() -> None:
    """[PAYLOAD-6] A date inside containers that are 255 levels deep round-trips, but one more list exceeds
    the nesting limit.
    """
    value: Any = [dt.date(2024, 1, 1)]
    for _ in range(127):
        value = (value,)
    assert round_trip(value) == value
    assert "256" in encoding_error([value])


@pytest.mark.parametrize(
    "wrap", [lambda value: [*range(6), value], lambda value: {**dict.fromkeys("abcdef"), "next": value}]
)
def test_wide_containers_nest_to_the_limit(wrap: Callable[[object], object]) -> None:
    """[PAYLOAD-6] Python's recursion limit is not reached first."""
    value: object = 0
    for _ in range(256):
        value = wrap(value)
    assert round_trip(value) == value
    assert "nested deeper than 256 levels" in encoding_error(wrap(value))


def test_a_codec_can_be_entered_while_it_works() -> None:
    """[VALUE-1] A property can encode another value with the same codec without corrupting either result."""
    registry = TypeRegistry()
    codec = value_codec(registry)
    inner: list[bytes] = []

    class Reporting(Node):
        @property
        def next(self) -> object:
            inner.append(codec.encode([1, (2, 3)]))
            return "done"

        @next.setter
        def next(self, value: object) -> None:
            pass

    registry.register(Reporting, "Reporting")
    assert codec.decode(codec.encode([(Reporting(),), 4])) == [(Reporting(),), 4]
    assert codec.decode(inner[0]) == [1, (2, 3)]


def test_a_field_that_is_gone_is_named() -> None:
    """[VALUE-1] The sender refuses an instance that lacks a field which its constructor requires."""
    half = Half(1, 2)
    del half.right
    assert (
        encoding_error([half])
        == "list[0]: tests.serialization.test_unsendable:Half has no value for its field 'right'"
    )


def test_value_near_the_recursion_limit_is_too_deep_and_codec_stays_usable() -> None:
    """[PAYLOAD-6] Encoding with little stack left fails cleanly, and does not corrupt later results."""
    codec = value_codec()
    value: Any = None
    for _ in range(80):
        value = (value,)

    def encode_below(frames: int) -> object:
        if frames:
            return encode_below(frames - 1)
        try:
            return codec.encode(value)
        except (SerializationError, RecursionError) as error:
            return type(error)

    outcomes = {encode_below(frames) for frames in range(300, sys.getrecursionlimit() - 150, 10)}
    assert SerializationError in outcomes
    assert outcomes <= {SerializationError, RecursionError, codec.encode(value)}
