"""`SortedMap` and `Table` against a dict, with random operations."""

import sys
from collections.abc import Callable, MutableMapping
from contextlib import suppress
from copy import deepcopy
from datetime import UTC, date, datetime, timedelta, timezone
from enum import Enum, IntEnum
from itertools import count
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import pytest

from casty import ApplicationError, Table
from casty.base import sorted_map
from casty.base.sorted_map import SortedMap
from casty.replicated.api import table_state
from casty.replicated.api.table import open_table, state_of
from casty.replicated.api.table_state import Rows, TableState
from casty.replicated.store.keys import NO_METADATA, split_record
from casty.replicated.store.state_machine import Writes
from casty.serialization.packing import pack, unpack
from tests.replicated.inside import stored
from tests.replicated.scripts import Context, Scripted, World, do
from tests.support import seeds


@pytest.fixture(autouse=True)
def small_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_map, "LEAF_SIZE", 4)
    monkeypatch.setattr(sorted_map, "CACHED_LEAVES_MIN", 1)
    monkeypatch.setattr(table_state, "MERGED_CHANGES_MAX", 4)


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
            data.set(one, None)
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


class Color(Enum):
    RED = 1


class Size(Enum):
    SMALL = 1


class Level(IntEnum):
    ONE = 1


class Seat(NamedTuple):
    row: int
    number: int


class Undo(ApplicationError):
    pass


type Model = dict[Any, list[int]]


def operate(table: Table[Any, list[int]], model: Model, random: Random, depth: int = 0) -> None:
    """Apply one random operation to both the table and the model, and compare them."""
    row, number, step = random.randint(-4, 4), random.choice((0, 1, True, Level.ONE, 2, 3)), random.random()
    key = random.choice((Seat(row, number), (row, number)))
    if step < 0.45:
        table[key], model[key] = [row], [row]
    elif step < 0.65:
        assert table.pop(key, None) == model.pop(key, None)
    elif step < 0.75 and model:
        end = next(reversed(table) if row % 2 else iter(table))
        assert end == (max if row % 2 else min)(model)
        assert table.pop(end) == model.pop(end)
    elif step < 0.85:
        for mapping in (table, model):
            mapping.setdefault(key, []).append(1)
    elif step < 0.86:
        table.clear()
        model.clear()
    elif not depth:
        start, stop, reverse = key, (row + random.randint(-1, 6), 0), random.random() < 0.5
        stayed, seen = {each for each in model if start <= each < stop}, list[Any]()
        for each, value in table.range(start, stop, reverse=reverse):
            assert start <= each < stop
            assert value == model[each]
            seen.append(each)
            operate(table, model, random, 1)
            stayed &= model.keys()
        assert seen == sorted(set(seen), reverse=reverse)
        assert stayed <= set(seen)
    assert (bool(table), key in table) == (bool(model), key in model)
    if random.random() < 0.3:
        assert len(table) == len(model)
    if random.random() < 0.1:
        assert repr(list(table)) == repr(list(reversed(table))[::-1]) == repr(sorted(model))


@pytest.mark.extended
@seeds(10)
@pytest.mark.slow_except("0", "1")
async def test_a_table_is_a_sorted_dict_across_messages_and_savepoints(world: World, seed: int) -> None:
    """[ACTOR-59], [ACTOR-76], [ACTOR-95], REPLICA-6: The row counts of the samples also stay correct."""
    random, models = Random(seed), list[Model]([{}, {}, {}])

    async def script(self: Scripted, ctx: Context) -> None:
        at, before = int(ctx.key), deepcopy(models)
        for _ in range(random.randint(0, 12)):
            operate(self.rows, models[at], random)
            if at < 2 and random.random() < 0.2:
                with suppress(Undo):
                    await ctx.ref(f"it/{random.randint(at + 1, 2)}").ask(message)
        if random.random() < 0.2:
            models[:] = before
            raise Undo

    message = do(script)
    await world.start()
    for _ in range(30):
        with suppress(Undo):
            await world.ask(f"it/{random.randrange(3)}", message)
    leader = world.cluster.systems[await world.cluster.leader()]
    for at, model in enumerate(models):
        rows = stored(leader, b"rit/%d" % at)
        assert await world.ask(f"it/{at}", do(lambda self, ctx: self.rows == models[int(ctx.key)]))
        assert (stored(leader, b"rit/%d" % at), len(rows)) == (rows, len(model))
        (record,) = stored(leader, b"ait/%d" % at).values()
        counts = [count for *_, count in split_record(record)[1].get("rows", NO_METADATA)[1]]
        expected = sum(type(key) is Seat for key in model), sum(key[1] is Level.ONE for key in model)
        assert sorted(counts) == sorted(filter(None, expected))


def test_rows_that_were_only_read_are_not_written() -> None:
    """[ACTOR-59]."""
    table = stored_table(5)
    assert sum(table.values()) == 10
    state_of(table).save(b"r", pack, writes := Writes())
    assert not writes


def stored_table(size: int) -> Table[int, int]:
    state_of(Table((key, key) for key in range(size))).save(b"r", pack, writes := Writes())
    writes.apply_to(data := SortedMap())
    return open_table(TableState(Rows(data, b"r", unpack)))


OPERATIONS: dict[str, Callable[[Table[int, int], int], object]] = {
    "trim": lambda table, at: table.pop(next(iter(table))),
    "trim the end": lambda table, at: table.pop(next(reversed(table))),
    "trim the middle": lambda table, at: table.pop(next(table.range(5))[0]),
    "append": lambda table, at: table.setdefault(len(table), next(reversed(table))),
    "replace": lambda table, at: (table.pop(at), table.update({-at - 1: 0}), next(table.range(0)), bool(table)),
}


@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize("name", OPERATIONS)
def test_no_operation_gets_slower_with_the_changes_before_it(name: str, is_read: bool) -> None:
    """[ACTOR-59] Cost is measured as the number of Python lines executed."""

    def lines_for(size: int) -> int:
        table, events = stored_table(size + 10), count()
        assert not is_read or list(table.values())

        def trace(*_: object) -> Any:
            next(events)
            return trace

        other = sys.gettrace()
        sys.settrace(trace)
        try:
            for at in range(size):
                OPERATIONS[name](table, at)
        finally:
            sys.settrace(other)
        return next(events)

    assert lines_for(400) < 9 * lines_for(50)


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
    """[ACTOR-59], [ACTOR-95]."""
    table = Table[Any, int]({NOON: 0, (Color.RED,): 1})
    assert table[NOON.astimezone(timezone(timedelta(hours=5)))] == 0
    for other in (Size.SMALL,), (1,):
        assert (other in table, table.pop(other, None)) == (False, None)
        with pytest.raises(TypeError, match=r"cannot have both keys \(<Color\.RED: 1>,\) and"):
            table[other] = 2
    with pytest.raises(TypeError, match=r"a Table key is 1\.5, of type float; expected str"):
        Table({1.5: 0})


def test_a_table_exposes_only_the_mapping_methods_and_range() -> None:
    extra = set(dir(Table())) - set(dir(MutableMapping))
    assert {name for name in extra if not name.startswith("_")} == {"range"}
