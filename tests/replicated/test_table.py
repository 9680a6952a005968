"""`SortedMap` and `Table` against a dict, with random operations."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta, timezone
from random import Random
from typing import Any
from uuid import UUID

import pytest

from casty import Table
from casty.base import sorted_map
from casty.base.sorted_map import SortedMap
from casty.replicated.store import Writes
from casty.replicated.table import Rows, sort_key
from casty.values.packing import pack, unpack
from tests.replicated.inside import calls_of
from tests.support import seeds


@pytest.fixture(autouse=True)
def small_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_map, "LEAF_SIZE", 4)


@seeds(20)
def test_a_sorted_map_and_its_copies_are_independent_dicts(seed: int) -> None:
    random, maps = Random(seed), [(SortedMap(), dict[bytes, bytes]())]

    def key() -> bytes:
        return b"k" + bytes(random.choices(b"\0ab\xff", k=random.randint(0, 4)))

    for _ in range(600):
        (data, model), one, step = random.choice(maps), key(), random.random()
        start, stop = sorted((key(), key()))
        stop += b"\0"
        if step < 0.7:
            data.set(one, value := random.randbytes(2))
            model[one] = value
        elif step < 0.9:
            data.delete(one)
            model.pop(one, None)
        elif step < 0.92:
            data.delete(start, stop)
            for each in [each for each in model if start <= each < stop]:
                del model[each]
        elif step < 0.93 and len(maps) < 3:
            maps.append((data.copy(), dict(model)))
        inside = sorted(item for item in model.items() if start <= item[0] < stop)
        below = sorted(each for each in model if each.startswith(start))
        assert (data.get(one), bool(data), data.count(start)) == (model.get(one), bool(model), len(below))
        assert list(data.items(start, stop)) == list(data.items(start, stop, reverse=True))[::-1] == inside
        assert data.first(start, one) == next((each for each in below if each >= one), None)
    for data, model in maps:
        assert list(data.with_prefix(b"k")) == sorted(model.items())


def writes_of(table: Table[Any, Any]) -> Writes:
    writes = Writes()
    Table.save(table, b"r", pack, writes)
    return writes


@seeds(20)
def test_a_table_is_a_sorted_dict_from_message_to_message(seed: int) -> None:
    """[ACTOR-59]."""
    random, data, model = Random(seed), SortedMap(), dict[int, list[int]]()
    for _ in range(40):
        table = Table.stored_at(Rows(data, b"r", unpack))
        for _ in range(random.randint(0, 12)):
            key, step = random.randint(-20, 20), random.random()
            if step < 0.5:
                table[key], model[key] = [key], [key]
            elif step < 0.7:
                assert table.pop(key, None) == model.pop(key, None)
            elif step < 0.8 and model:
                end = next(reversed(table) if key % 2 else iter(table))
                assert end == (max if key % 2 else min)(model)
                assert table.pop(end) == model.pop(end)
            elif step < 0.9:
                for mapping in (table, model):
                    mapping.setdefault(key, []).append(1)
            elif step < 0.98:
                rows = [item for item in sorted(model.items()) if key <= item[0] < key + 9]
                assert list(table.range(key, key + 9, reverse=True)) == rows[::-1]
            else:
                table.clear()
                model.clear()
            assert (len(table), bool(table), key in table) == (len(model), bool(model), key in model)
        assert list(table) == list(reversed(table))[::-1] == sorted(model)
        writes_of(table).apply_to(data)
    table = Table.stored_at(Rows(data, b"r", unpack))
    assert table == model
    assert not writes_of(table), "rows that were only read are not written"


def test_filling_and_emptying_a_table_look_at_each_row_a_few_times(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-59]."""
    data, looks = SortedMap(), calls_of(monkeypatch, Table, "_stored")
    table = Table.stored_at(Rows(data, b"r", unpack))
    for _ in range(300):
        table[len(table)] = 0
    writes_of(table).apply_to(data)
    table = Table.stored_at(Rows(data, b"r", unpack))
    while table:
        table.popitem()
        del table[next(reversed(table))]
    assert len(looks) < 300 * 10


NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
KEYS: list[list[Any]] = [
    [-(2**70), -65536, -256, -255, -1, 0, True, 255, 256, 2**70],
    ["", "\0", "\0\0", "\0a", "a", "a\0", "ab", "é", "😀"],
    [b"", b"\0", b"\0\xff", b"\1", b"\xff"],
    [(), ("",), ("", -1), ("", 1), ("\0",), ("a",), ("a", 0, (1,)), ("a", 0, (1, 2))],
    [UUID(int=1), UUID(int=2**100)],
    [date.min, date(2030, 1, 1), date.max],
    [datetime.min, datetime.max],
    [NOON.replace(tzinfo=timezone(timedelta(hours=2))), NOON, NOON + timedelta(microseconds=1)],
]


@pytest.mark.parametrize("keys", KEYS)
def test_keys_are_ordered_as_in_python(keys: list[Any]) -> None:
    """REPLICA-7."""
    assert list(Table((key, 0) for key in reversed(keys))) == keys == sorted(keys)


def test_equal_keys_are_one_row_and_other_keys_are_refused() -> None:
    """[ACTOR-59]."""
    assert sort_key(NOON) == sort_key(NOON.astimezone(timezone(timedelta(hours=5))))
    with pytest.raises(TypeError, match=r"the key of a Table is 1\.5, of type float; expected str"):
        Table({1.5: 0})
