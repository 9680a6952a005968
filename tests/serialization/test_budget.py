"""The encoder gives up early on a value that is small in memory, but huge or endless when it is encoded."""

import tracemalloc
from collections import deque
from decimal import Decimal

import pytest

from casty import MessageTooLargeError, SerializationError
from casty.serialization.value_codec import CodecMode, ValueCodec
from tests.serialization.samples import Box, Color, Point, exactly, new_registry

LIMIT = 10_000
TEXT = "x" * 5000
DIGITS = Decimal("7" * 5000)


def nested(wrap, levels, value=0):
    for _ in range(levels):
        value = wrap(value)
    return value


HUGE = {
    "strings": lambda: [TEXT] * 2000,
    "strings among numbers": lambda: [TEXT, 1] * 2000,
    "keys": lambda: [{TEXT: 1}] * 2000,
    "fields": lambda: [Box(TEXT)] * 2000,
    "big integers": lambda: [1 << 40_000] * 2000,
    "decimals": lambda: [DIGITS] * 250,
    "deep decimals": lambda: nested(lambda value: [value], 40, [DIGITS] * 2000),
    "sets": lambda: [{TEXT}] * 2000,
    "frozensets": lambda: nested(lambda value: frozenset({(0, value), (1, value)}), 30, "x" * 500),
    "lists": lambda: nested(lambda value: [value] * 2, 60),
    "wide lists": lambda: nested(lambda value: [value] * 10, 25),
    "tuples": lambda: nested(lambda value: (value,) * 2, 60),
    "wide tuples": lambda: nested(lambda value: (value,) * 10, 25),
    "dicts": lambda: nested(lambda value: dict.fromkeys("ab", value), 60),
    "wide dicts": lambda: nested(lambda value: dict.fromkeys("abcdefg", value), 25),
    "deques": lambda: nested(lambda value: deque([value] * 2), 60),
    "records": lambda: nested(lambda value: [Box(value)] * 6, 25),
}


@pytest.mark.parametrize("mode", [CodecMode.MESSAGE, CodecMode.COMMAND, CodecMode.STATE])
@pytest.mark.parametrize("case", HUGE)
def test_value_with_shared_parts_is_refused_before_it_fills_memory(case, mode):
    codec = ValueCodec(new_registry(), mode, max_bytes=LIMIT)
    ordinary = [Box((Color.RED, [number])) for number in range(6)]
    expected = codec.encode(ordinary)
    value = HUGE[case]()
    tracemalloc.start()
    try:
        with pytest.raises(MessageTooLargeError):
            codec.encode(value)
        assert tracemalloc.get_traced_memory()[1] < 200 * LIMIT
    finally:
        tracemalloc.stop()
    assert codec.encode(ordinary) == expected


@pytest.mark.extended
@pytest.mark.parametrize(
    "wrap",
    [
        lambda value: [value, value],
        lambda value: (value, value),
        lambda value: {"a": value, "b": value},
        lambda value: frozendict({1: value, 2: value}),
        lambda value: Point(value, value),
    ],
)
def test_repeated_parts_are_refused_long_before_the_limit_is_reached(wrap):
    """No amount of patience would reach the limit of a snapshot by counting bytes."""
    codec = ValueCodec(new_registry(), CodecMode.STATE, max_bytes=1 << 40)
    with pytest.raises(MessageTooLargeError, match="holds several times"):
        codec.encode(["first", nested(wrap, 50)])
    assert codec.decode(codec.encode([1])) == [1]


def test_repeated_parts_that_fit_are_encoded():
    value = nested(lambda value: [value, value], 10, "x" * 1000)
    codec = ValueCodec(new_registry(), max_bytes=1_030_000)
    for _ in range(2):
        assert codec.decode(codec.encode(value)) == value


@pytest.mark.parametrize("width", [1, 6, 300])
@pytest.mark.parametrize(
    "wrap", [lambda items: items, Box, lambda items: {"key": items}, lambda items: (items,)]
)
def test_cycle_is_refused(wrap, width):
    items = []
    items += [wrap(items)] * width
    with pytest.raises(SerializationError, match="contains itself"):
        ValueCodec(new_registry()).encode(items)


@pytest.mark.parametrize("value", [["x" * 990] * 10, [Decimal("7" * 990)] * 10, [1 << 7900] * 10, [[0]] * 4990])
def test_value_within_the_limit_is_encoded_any_number_of_times(value):
    codec = ValueCodec(new_registry(), max_bytes=LIMIT)
    for _ in range(4):
        data = codec.encode(value)
    assert len(data) <= LIMIT
    assert exactly(codec.decode(data)) == exactly(value)
