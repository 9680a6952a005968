"""A set in a command iterates in the same order on every member (COMMIT-6)."""

import copy
import enum
import pickle
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import pytest
from pydantic import BaseModel

from casty import SerializationError
from casty.serialization.value_codec import CodecMode, ValueCodec
from tests.serialization.samples import Box, Point, new_registry

LETTERS = [*"abcdefghijklmnop"]
Level = enum.IntEnum("Level", LETTERS)
Name = enum.Enum("Name", LETTERS)


@dataclass(frozen=True)
class Seat:
    number: int
    note: str = field(compare=False)


@dataclass
class Invite:
    guests: frozenset[str] = frozenset(LETTERS)


class Tags(BaseModel, strict=True):
    tags: set[str]


class Floor(BaseModel, frozen=True):
    number: int


def new_codec(mode=CodecMode.COMMAND):
    types = new_registry()
    for cls in (Level, Name, Seat, Invite, Tags, Floor):
        types.register(cls, cls.__name__)
    return ValueCodec(types, mode)


def logged(command):
    codec = new_codec()
    return codec.decode(codec.encode(command))


@pytest.mark.parametrize("kind", [set, frozenset])
def test_every_way_to_iterate_gives_the_same_order(kind):
    letters = logged(kind(LETTERS))
    assert isinstance(letters, kind)
    assert letters == kind(LETTERS)
    for each in (letters, letters.copy(), copy.copy(letters), copy.deepcopy(letters)):
        assert [*each] == [*"".join(each)] == [*dict.fromkeys(each)] == sorted(each, key=len) == LETTERS
    assert repr(LETTERS)[1:-1] in repr(letters)


def test_sets_have_an_order_at_any_depth():
    letters = frozenset(LETTERS)
    invites, keys, elements = logged([[Invite()] * 7, {(letters,): 1}, {letters}])
    assert [*invites[6].guests] == [*next(iter(keys))[0]] == [*elements.pop()] == LETTERS


def test_callback_may_change_a_set():
    letters = logged(set(LETTERS))
    letters -= {"b"}
    letters.add("z")
    assert [*letters] == ["a", *LETTERS[2:], "z"]
    assert [letters.pop() for _ in LETTERS] == ["a", *LETTERS[2:], "z"]
    with pytest.raises(KeyError):
        letters.pop()


@pytest.mark.parametrize(
    "elements",
    [
        [*Name],
        [date(2026, 1, day) for day in range(1, 17)],
        [datetime(2026, 1, day) for day in range(1, 17)],
        [(1, letter) for letter in LETTERS],
        [Point(letter) for letter in LETTERS],
        [frozendict({letter: 1}) for letter in LETTERS],
        [*range(16), float("nan")],
    ],
)
def test_elements_whose_hashes_vary_between_processes_follow_the_encoding(elements):
    assert repr([*logged(set(elements))]) == repr(elements)


@pytest.mark.parametrize(
    "make",
    [
        int,
        Decimal,
        Level,
        timedelta,
        lambda number: number / 4,
        lambda number: UUID(int=number),
        lambda number: (number, None, ""),
        lambda number: frozenset({number, -1}),
        lambda number: datetime(2026, 1, number, tzinfo=UTC),
        lambda number: Seat(number, "not hashed"),
        lambda number: Floor(number=number),
        Point,
    ],
)
def test_set_whose_order_never_varies_stays_an_ordinary_set(make):
    """Another order would change the state that the replay of an existing log gives."""
    assert type(logged({make(number) for number in (1, 8, 16)})) is set


@pytest.mark.parametrize("mode", CodecMode)
def test_decoded_set_is_sent_and_stored_as_an_ordinary_one(mode):
    command = [Tags(tags={"a", "b"}), {frozenset("ab"): {"c", "d"}}]
    decoded = logged(command)
    assert new_codec(mode).encode(decoded) == new_codec(mode).encode(command)
    assert b"casty" not in pickle.dumps(decoded)
    assert pickle.loads(pickle.dumps(decoded)) == command


def test_decoded_set_is_checked_like_an_ordinary_one():
    with pytest.raises(SerializationError, match=r"Invite\.guests is declared as"):
        logged(Invite(logged(frozenset({"a", 1}))))
    letters = logged({"a", "b"})
    letters.add(object())
    with pytest.raises(SerializationError, match=r"Box\.value\[2\]"):
        logged(Box(letters))


@pytest.mark.parametrize(
    "remove",
    [
        lambda seats, seat: seats.remove(seat),
        lambda seats, seat: seats.discard(seat),
        lambda seats, seat: seats.clear(),
        lambda seats, seat: seats.difference_update([seat]),
        lambda seats, seat: seats.symmetric_difference_update([seat]),
        lambda seats, seat: seats.intersection_update([Seat(2, "old")]),
        lambda seats, seat: seats.__isub__({seat}),
        lambda seats, seat: seats.__ixor__({seat}),
        lambda seats, seat: seats.__iand__({Seat(2, "old")}),
    ],
)
def test_a_set_yields_the_element_that_has_replaced_an_equal_one(remove):
    seats = logged({Seat(1, "old"), Seat(2, "old")})
    remove(seats, Seat(1, "any"))
    seats.add(Seat(1, "new"))
    assert [seat.note for seat in seats if seat.number == 1] == ["new"]
    popped = [seats.pop() for _ in range(len(seats))]
    assert [seat.note for seat in popped if seat.number == 1] == ["new"]
