"""The sender checks a command against every kind of annotation, and readers do not (VALUE-12).

This module does not postpone its annotations, so that the tests cover both quoted and unquoted ones.
"""

# ruff: noqa: UP037

import enum
import typing
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, make_dataclass
from fractions import Fraction
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    LiteralString,
    NamedTuple,
    NewType,
    NotRequired,
    Protocol,
    ReadOnly,
    Required,
    Self,
    TypedDict,
)

import pytest
from pydantic import AwareDatetime, BaseModel

from casty import SerializationError
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.testing import Cluster


class Line(TypedDict):
    quantity: int
    note: "NotRequired[ReadOnly[str]]"


class Patch(TypedDict, total=False):
    key: "Annotated[Required[int], []]"
    line: Line
    unknown: "Undefined"  # noqa: F821


class Closed(TypedDict, closed=True):
    key: int


class StillClosed(Closed):
    pass


class Scores(TypedDict, extra_items=int):
    name: str


class Page[T](TypedDict):
    items: "list[T]"
    next: "NotRequired['Page[T]']"


class Labeled[T](Page[int]):
    label: "T"


class Leaf(TypedDict):
    value: int
    tag: Literal["leaf"]


class Negation(TypedDict):
    value: "Expression"
    tag: Literal["negation"]


class Square(TypedDict):
    value: "Expression"
    tag: Literal["square"]


@dataclass
class Box[T]:
    value: T


@dataclass
class Boxes[T](Box[list[T]]):
    pass


@dataclass
class IntBoxes(Boxes[int]):
    pass


@dataclass
class Limited[N: float, S: (str, bytes)]:
    number: N
    text: S


@dataclass
class Link[T = int]:
    value: T = None
    next: "Link[T] | None" = None


@dataclass
class Row[K, *Ts]:
    cells: tuple[K, *Ts]


@dataclass
class Chain:
    next: Self | None


class Couple[T](NamedTuple):
    left: T
    right: T


class Color(enum.StrEnum):
    RED = "red"


class Named(Protocol):
    name: str


class Parcel(BaseModel):
    box: Box[int]


type Expression = Negation | Square | Leaf
type Json = int | str | list[Json] | dict[str, Json] | None
type Maybe[T] = T | None
type Many[T] = list[T]
type Forest = Many[Forest]
type Nested[T] = T | list[Nested[list[T]]]
type Numbers = tuple[int, ...]
type Text = Sequence[Text]
Tree = list["Tree"] | int
Lines = NewType("Lines", list[Line])

GOOD = {"quantity": 3}
BAD = {"quantity": "3"}


def nested(wrap, levels, value):
    for _ in range(levels):
        value = wrap(value)
    return value


def squared(value):
    return nested(lambda inner: {"value": inner, "tag": "square"}, 40, {"value": value, "tag": "leaf"})


CASES = [
    (list[Line], [GOOD, GOOD | {"other": 1}], [GOOD, BAD], "field[1]['quantity'] has the type str"),
    (Line, GOOD | {"note": ""}, GOOD | {"note": 1}, "field['note'] has the type int"),
    (Line | None, None, {}, "field['quantity'] is missing"),
    (Patch, {"key": 1, "unknown": 1}, {"line": GOOD}, "field['key'] is missing"),
    (Patch, {"key": 1}, {"key": 1, "line": BAD}, "field['line']['quantity']"),
    (StillClosed, {"key": 1}, {"key": 1, "other": 1}, "field['other'] is not a key of Closed"),
    (Scores, {"name": "", "a": 1}, {"name": "", "a": ""}, "field['a'] has the type str"),
    (Page[int], {"items": [1]}, {"items": [], "next": {"items": [""]}}, "field['next']['items'][0]"),
    (Labeled[str], {"items": [1], "label": ""}, {"items": [""], "label": ""}, "field['items'][0]"),
    (Labeled[str], {"items": [], "label": ""}, {"items": [], "label": 1}, "field['label']"),
    (Expression, squared(1), squared(""), "['value'] has the type str"),
    (Box[int], Box(True), Box("1"), "field.value has the type str, but is declared as int"),
    (Box[Sequence[float]], IntBoxes([1]), Boxes([""]), "field.value[0]"),
    (Boxes[Line], Boxes([GOOD]), Boxes([BAD]), "field.value[0]['quantity']"),
    (Any, IntBoxes([1]), IntBoxes([""]), "IntBoxes.value"),
    (Any, Limited(1, b""), Limited("", ""), "Limited.number"),
    (Any, Limited(1.5, ""), Limited(1, 1), "Limited.text"),
    (Link[str], Link("", Link()), Link("", Link(1)), "field.next.value"),
    (Link, Link(1), Link(""), "field.value"),
    (Row[int, str, bytes], Row((1, "", b"")), Row((1, "", "")), "field.cells[2]"),
    (Row[int], Row((1,)), Row((1, 2)), "field.cells is a tuple of length 2"),
    (Any, Chain(Chain(None)), Chain(1), "Chain.next"),
    (Couple[int], Couple(1, 2), Couple(1, ""), "field.right"),
    (Parcel, Parcel(box=Box(1)), Parcel(box=Box("")), "box.value"),
    (Json, nested(lambda inner: [inner], 240, 1), {"a": [{"b": b""}]}, "field['a'][0]['b'] has the type bytes"),
    (Maybe[Maybe[int]], 1, "", "the str in it"),
    (Forest, [[[]]], [[1]], "field[0][0]"),
    (Nested[int], [[1]], [[""]], "field[0][0]"),
    (Tree, [[[1]]], [[[""]]], "field[0][0][0]"),
    (Text, ["a"], [[1]], "field[0][0]"),
    (tuple[str, *tuple[int, ...], bytes], ("", b""), ("", 1, "", b""), "field[2]"),
    (tuple[str, *Numbers], ("", 1, 2), (), "the tuple in it"),
    (tuple[()], (), (1,), "the tuple in it"),
    (tuple[Any, Any], (1, ""), (1,), "the tuple in it"),
    (Literal[1, "a"], 1, 1.0, "the float in it"),
    (list[Literal[Color.RED]], [Color.RED], ["red"], "field[0] is the str 'red'"),
    (Lines, [GOOD], [BAD], "field[0]['quantity']"),
    (Final[int], 1, "", "the str in it"),
    (LiteralString, "", 1, "the int in it"),
    (frozendict[str, int], frozendict(a=1), frozendict(a=""), "field['a']"),
    (frozendict[str, int], frozendict(), {"a": 1}, "the dict in it"),
    (Mapping[str, int], frozendict(a=1), frozendict({1: 1}), "field[key 1]"),
    (Iterable[int], b"ab", Couple(1, ""), "field[1]"),
    (typing.List[Line], [GOOD], [BAD], "field[0]"),  # noqa: UP006
    (Fraction, Fraction(1, 2), 0.5, "the float in it"),
]


def new_codec(hint, mode=CodecMode.COMMAND):
    """Return a command class with one field of the type `hint`, and a codec for it."""
    command = make_dataclass("Command", [("field", hint)], module=__name__)
    types = TypeRegistry(())
    for cls in (command, Box, Boxes, IntBoxes, Limited, Link, Row, Chain, Couple, Color, Parcel):
        types.register(cls, cls.__name__)
    types.register(Fraction, encode=str, decode=Fraction)
    return command, ValueCodec(types, mode)


@pytest.mark.parametrize(("hint", "good", "bad", "problem"), CASES)
def test_sender_refuses_a_wrong_type_and_names_its_path(hint, good, bad, problem):
    command, codec = new_codec(hint)
    for count in (1, 7):  # many records are encoded together
        commands = [command(good)] * count
        assert codec.decode_checked(codec.encode(commands)) == commands
        with pytest.raises(SerializationError) as refusal:
            codec.encode([*commands, command(bad)])
        assert problem in str(refusal.value)


@pytest.mark.parametrize(("hint", "bad"), [(hint, bad) for hint, _, bad, _ in CASES])
def test_logged_commands_and_stored_values_are_not_judged(hint, bad):
    command, messages = new_codec(hint, CodecMode.MESSAGE)
    data = messages.encode(command(bad))
    assert new_codec(hint)[1].decode_checked(data).field == bad
    command, state = new_codec(hint, CodecMode.STATE)
    assert state.decode(data).field == bad
    assert b"$loose" not in state.encode(command(bad))


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Named, Box(1)),
        (Hashable, Box(1)),
        (AwareDatetime, "only pydantic knows what this stands for"),
        (Box, Box("")),
        (Box[complex], Box(1)),
        (Box[object], IntBoxes([1])),
        (bytearray, bytearray(1)),
        (typing.Tuple, (1, 2)),  # noqa: UP006
        (Page, {"items": ["", 1]}),
        (list["Undefined"], [1]),  # noqa: F821
    ],
)
def test_value_that_a_type_checker_may_accept_is_sent(hint, value):
    command, codec = new_codec(hint)
    codec.encode(command(value))


@pytest.mark.extended
async def test_command_must_match_the_whole_annotation_of_the_callback(cluster: Cluster):
    applied = []

    def apply(command: list[Line] | Box[int] | dict[str, int]) -> None:
        applied.append(command)

    await cluster.start(1, lambda system: system.set_apply_callback(apply))

    def append(command):
        return cluster.run_on("n1", lambda system: system.append_command(command, forward=True))

    good = [[GOOD], Box(1), {"a": 1}]
    for command in good:
        await append(command)
    for command, path in [([BAD], r"\[0\]\['quantity'\]"), (Box(""), r"\.value"), ({"a": ""}, r"\['a'\]")]:
        with pytest.raises(SerializationError, match=f"command{path} has the type str"):
            await append(command)
    assert applied == good
