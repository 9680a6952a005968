"""Random values arrive unchanged in every mode, whichever form of the encoding they take (VALUE-1)."""

from dataclasses import dataclass
from datetime import date
from random import Random

import pytest

from casty.base import _protocol as p
from casty.serialization import tables
from casty.serialization.expansion import expand, plain_form
from casty.serialization.value_codec import CodecMode, ValueCodec
from tests.serialization.fuzz import Target
from tests.serialization.samples import Box, Options, exactly, new_registry, new_value
from tests.support import seeds


def one_by_one(codec, value):
    return codec.encode_sharing(value, {})  # this writes no tables


@pytest.mark.extended
@seeds(2)
@pytest.mark.parametrize("mode", CodecMode)
def test_every_form_of_a_value_decodes_to_that_value(mode, seed):
    random = Random(f"{mode.name} {seed}")
    codec = ValueCodec(new_registry(), mode)
    for _ in range(60):
        value = new_value(random, random.randrange(4))
        expected = exactly(value)
        data = codec.encode(value)
        single = one_by_one(codec, value)
        assert expand(single) == single
        assert mode is not CodecMode.COMMAND or expand(data) == data
        for form in (data, single, expand(data), plain_form(data)):
            assert exactly(codec.decode(form)) == expected
        assert exactly(codec.decode_limited(data)) == expected
        assert codec.encode(codec.decode(data)) == data
        assert exactly(value) == expected


@pytest.mark.extended
@seeds(1)
@pytest.mark.parametrize("mode", CodecMode)
def test_tables_round_trip_at_any_depth(mode, seed):
    random = Random(seed)
    codec = ValueCodec(new_registry(), mode)
    wrappers = [
        lambda value: [value, *[date.min] * 6],
        lambda value: [[value], *[[None]] * 5, *[date.min] * 6],
        lambda value: [Box(value), *[Box(None)] * 5],
        lambda value: [{"key": value}, *[{"key": None}] * 5],
    ]
    for wrap in [*wrappers, lambda value: random.choice(wrappers)(value)]:
        value = new_value(random, 1)
        for count in range(50):
            value = wrap(value)
            if count in (3, 4, 7, 14, 15, 29, 31, 32, 49):
                data = codec.encode(value)
                assert exactly(codec.decode(data)) == exactly(codec.decode(expand(data))) == exactly(value)


@pytest.mark.extended
@seeds(2)
def test_shared_objects_stay_shared(seed):
    random = Random(seed)
    codec = ValueCodec(new_registry(), CodecMode.STATE)
    for _ in range(20):
        shared = random.choice([[], Box(new_value(random, 1)), {"key": new_value(random, 1)}])
        rows = [Options(value=shared, tags=[shared]) for _ in range(random.choice([1, 6]))]
        seen = []
        codec.encode(rows, seen=seen)
        assert sum(each is shared for each in seen) == 2 * len(rows)
        objects = {}
        attributes = [codec.encode_sharing(value, {id(shared): 5}) for value in (rows, shared)]
        new_rows, new_shared = (codec.decode_sharing(data, objects) for data in attributes)
        assert all(row.value is row.tags[0] is new_shared for row in new_rows)
        for arrived in (new_rows, codec.decode(attributes[0]), codec.decode(expand(attributes[0]))):
            assert exactly(arrived) == exactly(rows)


def test_rows_do_not_share_a_mutable_default():
    codec = ValueCodec(new_registry())
    rows = codec.decode(codec.encode([Options() for _ in range(6)]))
    assert len({id(row.tags) for row in rows}) == 6


def test_default_that_is_short_only_as_a_table_can_be_expanded():
    @dataclass
    class Grid:
        cells: tuple = ((),) * (p.OPTIONAL_BYTES_MAX // 3)

    types = new_registry()
    types.register(Grid, "Grid")
    codec = ValueCodec(types)
    assert b"cells?" in codec.encode(Grid())
    for value in (Grid(), [Grid()] * 6):
        assert expand(codec.encode(value)) == one_by_one(codec, value)


@pytest.mark.extended
def test_corpus_of_the_fuzzer_has_every_kind_of_column_and_passes(monkeypatch):
    kinds = set()
    rows = tables._Reader.rows

    def record_kind(reader, column, *arguments):
        kinds.add(column[0])
        return rows(reader, column, *arguments)

    target = Target()
    corpus = list(target.seeds())
    monkeypatch.setattr(tables._Reader, "rows", record_kind)
    for data in corpus:
        target.run(data)
    scalars = {"datetime", "date", "time", "timedelta", "decimal", "uuid", "complex"}
    assert kinds == {"values", "list", "tuple", "map", "rows", "dataclass", "member", "union", *scalars}
