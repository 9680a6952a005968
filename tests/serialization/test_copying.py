"""The direct copy that nested asks use is indistinguishable from encoding and decoding."""

from contextlib import suppress
from dataclasses import dataclass, field, fields, is_dataclass
from datetime import UTC, timedelta, timezone
from enum import IntEnum
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from casty import SerializationError
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec


@dataclass(frozen=True)
class Frozen:
    item: int
    other: list[int] = field(default_factory=list)


@dataclass(slots=True)
class Slotted:
    item: Any


@dataclass
class PartlySlotted(Slotted):
    other: int = 0


@dataclass
class Normalized:
    item: Any

    def __post_init__(self) -> None:
        self.item = [self.item]


class Level(IntEnum):
    ONE = 1


def with_extra_attribute(item: Any) -> Frozen:
    value = Frozen(item)
    vars(value)["extra"] = 1
    return value


def nested(depth: int) -> object:
    return [nested(depth - 1)] if depth else 0


def containers(items: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    lists = st.lists(items, max_size=3)
    records = [
        st.builds(make, items) for make in (Frozen, Slotted, PartlySlotted, Normalized, with_extra_attribute)
    ]
    return st.one_of(lists, lists.map(tuple), *records)


ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=1), "named")])
UNUSUAL = st.sampled_from(
    [None, True, "a", "é", "\ud800", 2**70, Level.ONE, bytearray(1), {"a": [1]}, {1}, object()]
)
SCALARS = st.integers() | st.floats() | st.binary() | st.decimals() | st.uuids() | st.dates() | st.timedeltas()


def mutable_ids(value: Any) -> list[int]:
    """Return the id of each list and dataclass in a value, once for each time that it occurs."""
    if is_dataclass(value):
        return [id(value), *mutable_ids(tuple(getattr(value, each.name) for each in fields(value)))]
    if type(value) is list:
        return [id(value), *mutable_ids(tuple(value))]
    if type(value) is tuple:
        return [each for item in value for each in mutable_ids(item)]
    return []


@pytest.mark.extended
@pytest.mark.parametrize("mode", [CodecMode.STATE, CodecMode.REPLY])
@given(value=st.recursive(SCALARS | UNUSUAL | st.datetimes(timezones=ZONES), containers, max_leaves=5))
@example(value=nested(300))
@example(value=["\ud800"])
@example(value=[[1]] * 2)
@example(value=with_extra_attribute(1))
@example(value=Normalized(1))
def test_a_copy_has_the_result_of_the_codec_and_hides_no_error(mode: CodecMode, value: object) -> None:
    """[ACTOR-76]"""
    codec = ValueCodec(TypeRegistry(), mode)
    with suppress(SerializationError):
        codec.encode(value)  # introduces its classes
    copy = codec.copier.copy(value, object)
    if copy is not None:
        assert repr(copy.value) == repr(codec.decode(codec.encode(value)))
        ids = mutable_ids(copy.value)
        assert len(set(ids) - set(mutable_ids(value))) == len(ids)


def test_values_are_copied_until_their_message_type_needs_the_codec() -> None:
    codec = ValueCodec(TypeRegistry(), CodecMode.STATE)
    value = [Frozen(1), Slotted(("é",)), PartlySlotted(None)]
    assert codec.copier.copy(value, Frozen) is None
    codec.encode(value)
    assert codec.copier.copy(value, Frozen) is not None
    assert codec.copier.copy([*value, {1}], Frozen) is None
    assert codec.copier.copy(value, Frozen) is None
    assert codec.copier.copy(value, Slotted) is not None
    assert codec.copier.copy(object.__new__(Slotted), Slotted) is None
