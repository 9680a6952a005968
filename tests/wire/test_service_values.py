"""The values that Python services use arrive equal and with their type, in all modes, or are refused."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest
from pydantic import TypeAdapter

from casty.errors import SerializationError
from casty.wire.types import TypeRegistry
from casty.wire.value_codec import ValueCodec

MODES: dict[str, dict[str, Any]] = {
    "message": {},
    "command": {"replicated": True, "buffers": False, "marks_defaults": True},
    "stored": {"stored": True},
}


@pytest.fixture(params=MODES)
def codec(request: pytest.FixtureRequest) -> ValueCodec:
    return ValueCodec(TypeRegistry(), **MODES[request.param])


def test_another_tzinfo_arrives_as_its_offset(codec: ValueCodec) -> None:
    sent = TypeAdapter(datetime).validate_python("2026-03-01T12:00:00+05:30")
    expected = datetime(2026, 3, 1, 12, tzinfo=timezone(timedelta(hours=5, minutes=30)))
    assert repr(codec.decode(codec.encode({sent: sent.timetz()}))) == repr({expected: expected.timetz()})


SENDABLE: list[object] = [
    deque([1, (2,), deque[int]()], maxlen=3),
    defaultdict(list, {1: [2], (3,): []}),
    defaultdict(Counter, a=Counter("aab")),
    defaultdict(None, a=1),
    Counter({"a": 0, 2: -1}),
]
REFUSED: list[tuple[object, str]] = [
    (defaultdict[str, int](lambda: 1), "use a built-in type"),
    (deque([1, object()]), r"deque\[1\]: cannot send a value of type object"),
    (Counter([float("nan"), float("nan")]), "are equal"),
]


@pytest.mark.parametrize("value", SENDABLE, ids=lambda value: type(value).__name__)
def test_a_value_arrives_equal_and_with_its_types(codec: ValueCodec, value: object) -> None:
    arrived = codec.decode(codec.encode(value))
    assert (arrived, type(arrived), repr(arrived)) == (value, type(value), repr(value))


@pytest.mark.parametrize(("value", "text"), REFUSED, ids=[text for _, text in REFUSED])
def test_a_value_that_would_not_arrive_is_refused(codec: ValueCodec, value: object, text: str) -> None:
    with pytest.raises(SerializationError, match=text):
        codec.encode(value)
