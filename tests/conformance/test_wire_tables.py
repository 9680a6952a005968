"""The suite's codec shows tables and shared objects, and a hostile table costs it little work."""

import random
import tracemalloc
from dataclasses import replace

import pytest

from conformance._protocol import ACTOR_MSG, DEPTH_MAX, EXT_SHARED, EXT_TABLE
from conformance.wire.describe import encoded_text, summary, tree
from conformance.wire.extension import Shared
from conformance.wire.frame import Frame
from conformance.wire.message import check, decode
from conformance.wire.msgpack_writer import Ext
from conformance.wire.value import pack, value_in
from tests.conformance.golden import VALID, frame_of


def frame_with(padding, column):
    return Frame(ACTOR_MSG, b"echo", pack(Ext(EXT_TABLE, [bytes(padding), column])))


def test_a_table_is_summarized_as_its_value_and_listed_by_its_columns():
    frame = frame_with(2, ["list", [2], ["dataclass", "shop:Item", [["name", ["values", ["tea", "jam"]]]]]])

    assert "[shop:Item(name='tea'), shop:Item(name='jam')]" in summary(decode(frame))
    lines = "\n".join(map(str, tree(frame)))
    assert "extension 19: table" in lines
    assert "'dataclass'" in lines


def test_a_shared_object_is_shown_with_its_number():
    """[VALUE-16]"""
    data = pack([Ext(EXT_SHARED, [3, ["tea"]])])

    assert value_in(data) == [Shared(3, ["tea"])]
    assert pack(value_in(data)) == data
    assert encoded_text(data) == "[shared#3 ['tea']]"


@pytest.mark.parametrize(
    "column",
    [
        ["dataclass", "shop:Get", []],
        ["dataclass", "shop:Add", [["amount", ["dataclass", "shop:Get", []]]]],
        ["rows", ["a"], [["dataclass", "shop:Get", []]]],
        ["tuple", [], ["values", []]],
        ["union", [0, 1], [["values", [1]], ["values", [2]]]],
    ],
)
@pytest.mark.parametrize("rows", [10**7, 2**64 - 1])
def test_rows_that_a_table_only_claims_take_no_memory(column, rows):
    """[VALUE-14]"""
    frame = frame_with(100, ["list", [rows], column])
    tracemalloc.start()
    try:
        [problem] = check(frame)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert (problem.code, problem.rule) == ("BAD_MESSAGE", "VALUE-14")
    assert peak < 100_000


def test_columns_may_be_nested_as_deeply_as_any_value():
    """[PAYLOAD-6] The nested tuples are a key, so they are also hashed and compared."""
    column = ["values", [1]]
    for _ in range(DEPTH_MAX - 5):
        column = ["tuple", [1], column]

    assert check(frame_with(DEPTH_MAX, ["map", [1], column, ["values", [1]]])) == []
    [problem] = check(frame_with(DEPTH_MAX, ["map", [1], ["tuple", [1], column], ["values", [1]]]))
    assert problem.rule == "PAYLOAD-6"


@pytest.mark.extended
def test_a_damaged_table_is_decoded_or_refused():
    """Whichever bytes change, the codec reports a problem instead of raising an exception."""
    rng = random.Random(0)
    for frame in [frame_of(vector) for vector in VALID if "plain" in vector]:
        for _ in range(100):
            payload = bytearray(frame.payload)
            payload[rng.randrange(len(payload))] = rng.choice(
                b"\x00\x01\x02\x7f\x80\x90\x91\xa0\xc0\xc2\xc3\xff"
            )
            damaged = replace(frame, payload=bytes(payload))
            if not check(damaged):
                summary(decode(damaged))
