"""Tests that `casty export` writes all actors of a backup to a new SQLite file, or leaves nothing behind."""

import enum
import json
import math
import operator
import os
import signal
import sqlite3
import stat
import sys
import tempfile
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from itertools import chain
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgpack import ExtType

from casty.base import _protocol as p
from casty.cli.admin import progress
from casty.cli.main import main
from casty.replicated.store.keys import actor_key, table_prefix
from casty.replicated.store.state_machine import REVISION_BYTES, TIME_BYTES
from casty.serialization.packing import pack, pack_values
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from tests.cli.commands import NOT_FOUND
from tests.cli.test_backup import backup_of
from tests.support import ROOT, SEEDS_FACTOR
from tests.wire.nodes import Ref

type Actors = Mapping[str, Mapping[str, bytes | list[tuple[bytes, bytes]]]]
"""The attributes of each actor, by address. An attribute is an encoded value, or a table's encoded rows."""

ONE_CART: Actors = {"cart/ann": {"count": pack(1), "lines": [(pack("tea"), pack(2))]}}


class Size(enum.Enum):
    SMALL = 1


class Access(enum.Flag):
    READ = 1
    WRITE = 2


@dataclass(frozen=True)
class Box:
    content: Any
    label: str = "default"


CODEC = ValueCodec(
    TypeRegistry(), CodecMode.STATE, ref_parts=lambda value: value.parts if isinstance(value, Ref) else None
)


def write_backup(folder: Path, actors: Actors, other_items: Mapping[bytes, bytes] = {}) -> None:
    """Write a backup file named `backup` in `folder`, which holds `actors` and the raw keys in `other_items`.

    The keys are laid out as spec REPLICA-6 says.
    """
    items = dict(other_items)
    for address, attributes in actors.items():
        record: dict[str, bytes | int] = {}
        for number, (name, stored) in enumerate(attributes.items()):
            if isinstance(stored, bytes):
                record[name] = stored
                continue
            record[name] = number
            for position, row in enumerate(stored):
                items[table_prefix(address, number) + position.to_bytes(4)] = pack(row)
        items[actor_key(address)] = bytes(REVISION_BYTES) + pack(record)
    store = [bytes(REVISION_BYTES), bytes(TIME_BYTES), *chain.from_iterable(sorted(items.items()))]
    backup_of(folder / "backup", iter([pack_values(store)]))


def export(folder: Path) -> int:
    """Export the file `backup` in `folder` to the file `db`, and return the exit status."""
    return main(["export", str(folder / "backup"), str(folder / "db")])


def query(folder: Path, statement: str, *parameters: object) -> list[Any]:
    with closing(sqlite3.connect(folder / "db")) as connection:
        return connection.execute(statement, parameters).fetchall()


def file_names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def during_export(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    """Call `action` each time that the export reports an inserted actor or row."""

    def show(_: object, text: str, *counts: int) -> None:
        if text.startswith("exporting"):
            action()

    monkeypatch.setattr(progress.ProgressLine, "show", show)


# ------------------------------------------------------------------------------------------------------ values

type Case = tuple[Any, Any]
"""A Python value, and what the export should write for it inside a JSON column."""

SPECIAL_CASES: list[Case] = [
    ((1 << 63) - 1, (1 << 63) - 1),
    (1 << 63, "9223372036854775808"),
    (-(1 << 63), -(1 << 63)),
    (-(1 << 63) - 1, "-9223372036854775809"),
    (-(7**2000), str(-(7**2000))),
    (math.nan, "NaN"),
    (math.inf, "Infinity"),
    (-math.inf, "-Infinity"),
    (-0.0, -0.0),
    ("007", "007"),
    ("a\0b", "a\0b"),
    (Decimal("1.50"), "1.50"),
    (Decimal("NaN"), "NaN"),
    (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
    (date(2026, 3, 1), "2026-03-01"),
    (time(9, 30), "09:30:00.000000"),
    (datetime(2026, 3, 1, tzinfo=UTC), "2026-03-01T00:00:00.000000+00:00"),
    (
        datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris")),
        "2026-10-25T02:30:00.000000+01:00[Europe/Paris]",
    ),
    (timedelta(), "PT0S"),
    (timedelta(seconds=-90.5), "-PT90.5S"),
    (timedelta(seconds=100, microseconds=10), "PT100.00001S"),
    (timedelta.max, "PT86399999999999.999999S"),
    (complex(1, math.nan), [1.0, "NaN"]),
    (Size.SMALL, "SMALL"),
    (Access.READ | Access.WRITE, ["READ", "WRITE"]),
    (Ref("n1", "cart/ann"), {"node": "n1", "name": "cart/ann"}),
    ({3}, [3]),
    (frozenset("a"), ["a"]),
    (Counter("aa"), {"a": 2}),
    ({7: 1, date(2026, 3, 1): 2}, {"7": 1, "2026-03-01": 2}),
    ({1: "number", "1": "text"}, [[1, "number"], ["1", "text"]]),
    ({(1, 2): 3}, [[[1, 2], 3]]),
]


def containers(cases: st.SearchStrategy[Case]) -> st.SearchStrategy[Case]:
    def sequence(kind: Callable[[list[Any]], object], items: list[Case]) -> Case:
        return kind([value for value, _ in items]), [expected for _, expected in items]

    def mapping(has_default: bool, items: dict[str, Case]) -> Case:
        values = {key: value for key, (value, _) in items.items()}
        expected = {key: each for key, (_, each) in items.items()}
        return defaultdict(list, values) if has_default else values, expected

    def box(case: Case) -> Case:
        return Box(case[0]), {"$type": f"{__name__}:Box", "content": case[1], "label": "default"}

    kinds: list[Any] = [list, tuple, deque]
    return (
        st.builds(sequence, st.sampled_from(kinds), st.lists(cases, max_size=3))
        | st.builds(mapping, st.booleans(), st.dictionaries(st.text(max_size=3), cases, max_size=3))
        | cases.map(box)
    )


UNCHANGED = (
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 63) - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text()
)
CASES = st.recursive(
    UNCHANGED.map(lambda value: (value, value))
    | st.binary().map(lambda value: (value, value.hex()))
    | st.sampled_from(SPECIAL_CASES),
    containers,
    max_leaves=6,
)


@pytest.mark.extended
@settings(max_examples=20 * SEEDS_FACTOR, deadline=None)
@given(st.lists(CASES, min_size=1, max_size=10))
@example(SPECIAL_CASES)
def test_every_value_is_exported_without_loss(cases: list[Case]) -> None:
    """[ACTOR-123] Every kind of value can be read back exactly from the exported SQLite file.

    Each value is stored in a separate actor, so one column holds different types in different rows.
    """
    cases = [*cases, (math.nan, "NaN")]  # so that every column has an exact column
    actors: Actors = {
        f"box/{number:03}": {
            "alone": CODEC.encode(value),
            "nested": CODEC.encode([value]),
            "rows": [(CODEC.encode(value), CODEC.encode(value))],
        }
        for number, (value, _) in enumerate(cases)
    }
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_backup(folder, actors)
        assert export(folder) == 0
        found = query(
            folder,
            "SELECT alone_exact, key_exact, value_exact, nested_exact, json_valid(nested) "
            'FROM box JOIN "box.rows" USING (_key) ORDER BY _key',
        )
    for (value, expected), (*cells, nested, is_valid) in zip(cases, found, strict=True):
        assert is_valid
        # Unlike ==, repr tells 1 from 1.0, and 0.0 from -0.0.
        assert repr(json.loads(nested)) == repr([expected])
        if isinstance(expected, list | dict):
            assert repr([json.loads(cell) for cell in cells]) == repr([expected] * 3)
        elif isinstance(value, bool):
            assert cells == [str(int(value))] * 3
        elif value is None or isinstance(value, bytes):
            assert cells == [value] * 3
        else:
            assert cells == [str(expected)] * 3


# Each strategy yields the values of one column. They stay within the 15 digits that a float preserves.
AMOUNTS = (
    st.decimals(-(10**9), 10**9, places=4) | st.decimals(-20, 20, places=1) | st.integers(-20, 20).map(Decimal)
)
OFFSETS = st.integers(-23 * 60, 23 * 60).map(lambda minutes: timezone(timedelta(minutes=minutes)))
END_OF_SUMMER_TIME = st.datetimes(
    datetime(2026, 10, 25), datetime(2026, 10, 25, 4), timezones=st.just(ZoneInfo("Europe/Paris")) | OFFSETS
)
COLUMNS: list[st.SearchStrategy[Any]] = [
    AMOUNTS,
    AMOUNTS | st.integers(-(1 << 63), (1 << 63) - 1),
    st.integers(-(1 << 63), (1 << 63) - 1).map(Decimal),
    st.integers(-20, 20) | st.integers(-20, 20).map(lambda number: number * 10**30),
    st.integers(-20, 20) | st.integers(-80, 80).map(lambda number: number / 4),
    st.datetimes(),
    st.datetimes(timezones=OFFSETS) | END_OF_SUMMER_TIME,
    st.dates(),
    st.times(),
    st.timedeltas(timedelta(days=-9999), timedelta(days=9999)),
    st.text("0123456789.e- é", max_size=4),
]
OPERATORS = {"<": operator.lt, "=": operator.eq, ">=": operator.ge}
EXTREME_TIMES = [
    moment.replace(tzinfo=timezone(timedelta(hours=hours)))
    for moment in (datetime.min, datetime.max)
    for hours in (-11, -2, 0, 2, 11)
]


def comparable(value: Any) -> Any:
    """Return a comparison key for a value: the instant of an aware datetime, and otherwise the value itself.

    Python ignores `fold` when it compares datetimes within one time zone.
    """
    if isinstance(value, datetime) and value.tzinfo is not None:
        return value - datetime(2000, 1, 1, tzinfo=UTC)
    return value


def literal(value: Any) -> object:
    """Return a value as a user would write it in an SQL query on an export, or None if that is impossible."""
    match value:
        case datetime() if value.tzinfo is not None:
            is_in_range = date.min.year < value.year < date.max.year
            return str(value.astimezone(UTC).replace(tzinfo=None)) if is_in_range else None
        case date() | time():
            return str(value)
        case timedelta():
            return value.total_seconds()
        case int() | Decimal():
            return int(value) if value == int(value) and -(1 << 63) <= value < 1 << 63 else float(value)
        case _:
            return value


@pytest.mark.extended
@settings(max_examples=40 * SEEDS_FACTOR, deadline=None)
@given(st.sampled_from(COLUMNS).flatmap(lambda column: st.lists(column, min_size=2, max_size=8)))
@example([Decimal("0.99"), Decimal("9.50"), Decimal("25.80"), Decimal("9.5"), 1])
@example([2, 0, 10, 1])
@example(["007", "7", "1"])
@example([timedelta(seconds=100), timedelta(seconds=20)])
@example(EXTREME_TIMES)
def test_filters_orders_and_joins_agree_with_python(values: list[Any]) -> None:
    """[ACTOR-123] SQL comparisons, sorting and joins on exported values give the same results as in Python.

    Each value is tested as an attribute, as a table row's key, and as a field of a row's value.
    """
    actors: Actors = {
        f"box/{number}": {
            "alone": CODEC.encode(value),
            "rows": [(CODEC.encode(value), CODEC.encode(Box(value)))],
        }
        for number, value in enumerate(values)
    }
    numbers = range(len(values))
    keys = [comparable(value) for value in values]
    sources = [
        "SELECT _key, alone AS x FROM box",
        'SELECT _key, key AS x FROM "box.rows"',
        """SELECT _key, json_extract(value, '$.content') AS x FROM "box.rows" """,
    ]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_backup(folder, actors)
        assert export(folder) == 0
        for source in sources:

            def select(statement: str, *parameters: object, source: str = source) -> list[tuple[int, ...]]:
                rows = query(folder, f"WITH t AS ({source}) {statement}", *parameters)
                return [tuple(map(int, row)) for row in rows]

            assert select("SELECT _key FROM t ORDER BY x, _key") == [
                (n,) for n in sorted(numbers, key=keys.__getitem__)
            ]
            for sign, holds in OPERATORS.items():
                pairs = select(f"SELECT a._key, b._key FROM t a JOIN t b ON a.x {sign} b.x ORDER BY 1, 2")
                assert pairs == [(a, b) for a in numbers for b in numbers if holds(keys[a], keys[b])]
                if (bound := literal(values[0])) is not None:
                    found = select(f"SELECT _key FROM t WHERE x {sign} ? ORDER BY 1", bound)
                    assert found == [(n,) for n in numbers if holds(keys[n], keys[0])]
            if all(type(value) in (int, str) for value in values):
                pairs = select("SELECT t._key, box._key FROM t JOIN box ON t.x = box._key ORDER BY 1, 2")
                assert pairs == [(a, b) for a in numbers for b in numbers if str(values[a]) == str(b)]


@pytest.mark.parametrize(
    ("values", "expected", "notice"),
    [
        ([Decimal("1.50"), Decimal(5), 0, None], [(1.5,), (5.0,), (0.0,), (None,)], ""),
        ([datetime(2026, 3, 1, 8, tzinfo=UTC)], [("2026-03-01 08:00:00",)], ""),
        ([1, "x", "007"], [(1,), ("x",), ("007",)], "box.total mixes numbers"),
        ([Decimal("1.50"), "n/a"], [(1.5, "1.50"), (None, "n/a")], "is in total_exact_2"),
        ([Decimal("0.10000000000000000001"), 2], [(0.1, "0.10000000000000000001"), (2.0, "2")], "box.total"),
        ([Decimal("sNaN"), Decimal("1E+999")], [(None, "sNaN"), (math.inf, "1E+999")], "box.total"),
        (
            [time(9), time(9, tzinfo=UTC)],
            [("09:00:00", "09:00:00.000000"), ("09:00:00", "09:00:00.000000+00:00")],
            "box.total",
        ),
        ([time(1, tzinfo=timezone(timedelta(hours=2)))], [("23:00:00", "01:00:00.000000+02:00")], "box.total"),
    ],
)
def test_the_command_names_each_column_that_is_inexact_or_mixed(
    values: list[Any], expected: list[Any], notice: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-123] `casty export` prints a notice for each column that has approximate values or mixed types.

    A column of approximate values gets a second column with the exact ones. Here that is `total_exact_2`,
    because an attribute already has the usual name, `total_exact`.
    """
    actors: Actors = {
        f"box/{number}": {"total": CODEC.encode(value), "total_exact": pack(1)}
        for number, value in enumerate(values)
    }
    write_backup(tmp_path, actors)
    assert export(tmp_path) == 0
    notices = capsys.readouterr().out.splitlines()[2:]
    assert [notice in line for line in notices] == ([True] if notice else [])
    assert repr([row[1:-1] for row in query(tmp_path, "SELECT * FROM box ORDER BY _key")]) == repr(expected)
    exact_name = "total_exact_2" if len(expected[0]) == 2 else None
    assert query(tmp_path, "SELECT exact_column_name FROM _attributes WHERE attribute = 'total'") == [
        (exact_name,)
    ]


def test_an_integer_that_python_refuses_to_format_is_complete(tmp_path: Path) -> None:
    """[ACTOR-123] A 50,000-digit integer is exported as infinity, with all its digits in `value_exact`."""
    write_backup(tmp_path, {"number": {"value": CODEC.encode(10**50_000 - 1)}})
    assert export(tmp_path) == 0
    assert query(tmp_path, "SELECT value, value_exact FROM number") == [(math.inf, "9" * 50_000)]


def test_large_and_deep_values_are_complete(tmp_path: Path) -> None:
    """[ACTOR-123] A 2 MiB value, and a map nested to the maximum depth, are exported without truncation."""
    large = os.urandom(2 << 20)
    deep = pack(0)
    for _ in range(p.DEPTH_MAX):
        deep = b"\x81" + pack(None) + deep  # a map with one pair
    write_backup(tmp_path, {"file": {"deep": deep, "data": pack(large), "parts": [(pack(1), pack(large))]}})
    assert export(tmp_path) == 0
    expected = "[[null," * p.DEPTH_MAX + "0" + "]]" * p.DEPTH_MAX
    assert query(tmp_path, "SELECT _key, data, deep FROM file") == [("", large, expected)]
    assert query(tmp_path, 'SELECT * FROM "file.parts"') == [("", 1, large)]


# ------------------------------------------------------------------------------------------------------- names


def exported_actors(folder: Path) -> Actors:
    """Return the actors in the SQLite file `db` in `folder`, located through its `_attributes` table.

    This only works for values that SQLite stores natively, other than None.
    """

    def quoted(name: str) -> str:
        return '"' + name.replace('"', '""') + '"'

    actors = defaultdict[str, dict[str, Any]](dict)
    with closing(sqlite3.connect(folder / "db")) as connection:
        for actor_type, attribute, table, column, _ in connection.execute(
            "SELECT * FROM _attributes"
        ).fetchall():
            columns = "key, value" if column is None else quoted(column)
            for key, *cells in connection.execute(f"SELECT _key, {columns} FROM {quoted(table)}"):
                attributes = actors[f"{actor_type}/{key}"]
                if column is None:
                    attributes.setdefault(attribute, []).append(tuple(map(pack, cells)))
                elif attribute is not None and cells != [None]:
                    attributes[attribute] = pack(*cells)
    return actors


def test_odd_names_lose_nothing(tmp_path: Path) -> None:
    """[ACTOR-123] Names that collide or need quoting in SQLite are exported without losing data.

    The test uses such names for actor types, for plain attributes and for table attributes.
    """
    names = ["a", "A", "a_2", "a.a", "sqlite", "SQLITE", "sqlite_master", "_key", "_KEY", "_attributes"]
    names += ['"); DROP TABLE a; --', "rowid", "é", "É"]
    attributes = [*names[:3], *names[7:], "nul\0", "nul\\x00", "a by actor"]
    actors: dict[str, Any] = {}
    for name in names:
        actors[f"{name}/01"] = {attribute: pack(name + attribute) for attribute in attributes}
        actors[f"{name}/1"] = {attribute: [(pack(name), pack(attribute))] for attribute in attributes}
        actors[f"{name}/a/'b"] = {}
    write_backup(tmp_path, actors)
    assert export(tmp_path) == 0
    assert exported_actors(tmp_path) == actors
    assert query(tmp_path, "SELECT a_2 FROM a_2 WHERE _key = '01'") == [("a_2a_2",)]


@pytest.mark.extended
def test_a_type_with_too_many_attributes_continues_in_another_table(tmp_path: Path) -> None:
    """[ACTOR-123] Attributes beyond SQLite's column limit are exported to a second table, and none is lost.

    That also holds if each attribute needs a second column for its exact value.
    """
    with closing(sqlite3.connect(":memory:")) as connection:
        columns_max = connection.getlimit(sqlite3.SQLITE_LIMIT_COLUMN)
    actors = {"wide/1": {f"a{number}": pack(number) for number in range(columns_max)}}
    write_backup(tmp_path, actors)
    assert export(tmp_path) == 0
    assert exported_actors(tmp_path) == actors
    assert query(tmp_path, "SELECT DISTINCT table_name FROM _attributes") == [("wide",), ("wide_2",)]
    (tmp_path / "db").unlink()
    write_backup(tmp_path, {"wide/1": dict.fromkeys(actors["wide/1"], pack(math.nan))})
    assert export(tmp_path) == 0
    assert query(tmp_path, "SELECT count(exact_column_name) FROM _attributes") == [(columns_max,)]


def test_unknown_attributes_are_exported_and_internal_records_are_not(tmp_path: Path) -> None:
    """[ACTOR-123] An attribute whose stored name ends in `?` is exported without that suffix.

    Casty's own records, such as leases, are left out.
    """
    actors: Actors = {
        "cart/ann": {"count": pack(1)},
        "cart/bob": {"count?": pack(2), "lines?": [(pack("tea"), pack(3))]},
        "$lease/name": {"holder": pack("n1")},
    }
    write_backup(tmp_path, actors, {space + b"cart/ann\0": b"\xc1" for space in (b"b", b"q", b"t", b"z")})
    assert export(tmp_path) == 0
    assert exported_actors(tmp_path) == {
        "cart/ann": {"count": pack(1)},
        "cart/bob": {"count": pack(2), "lines": [(pack("tea"), pack(3))]},
    }


# ----------------------------------------------------------------------------------------------------- backups


@pytest.mark.parametrize(("release", "actors"), [("v0_3", 15), ("v0_4", 16)])
def test_the_backups_of_earlier_releases_are_exported(
    release: str, actors: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-123] Backups from Casty 0.3 and 0.4 export to a valid database with all their actors and rows."""
    backup = ROOT / "tests" / "compatibility" / f"{release}.backup"
    assert main(["export", str(backup), str(tmp_path / "db")]) == 0
    assert f"exported {actors} actors and 3 table rows" in capsys.readouterr().out
    assert file_names(tmp_path) == ["db"]
    assert query(tmp_path, "PRAGMA integrity_check") == [("ok",)]
    price = "SELECT json_extract(favorite, '$.price') FROM cart WHERE _key = 'full'"
    assert query(tmp_path, price) == [(4.5,)]


def test_the_state_of_an_apply_callback_is_reported_as_missing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    backup_of(tmp_path / "backup", None, b"state")
    assert export(tmp_path) == 0
    output = capsys.readouterr().out
    assert "exported 0 actors" in output
    assert "apply callback is not exported" in output
    assert query(tmp_path, "SELECT * FROM _attributes") == []


def test_a_long_export_shows_its_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(progress, "LINE_SECONDS", 0)
    write_backup(tmp_path, ONE_CART)
    assert export(tmp_path) == 0
    lines = capsys.readouterr().err.splitlines()
    assert lines[0].startswith("verifying: ")
    assert lines[-2:] == [f"exporting: {done} of 2 actors and rows" for done in (1, 2)]


# ---------------------------------------------------------------------------------------------------- failures

INVALID_VALUES = {
    "surrogate": b"\xa3\xed\xa0\x80",
    "truncated": b"\x92\x01",
    "unknown extension": pack(ExtType(99, pack(1))),
    "timestamp": b"\xd6\xff" + bytes(4),
    "invalid date": pack(ExtType(p.EXT_DATE, pack("yesterday"))),
    "hidden field": pack(ExtType(p.EXT_DATACLASS, pack(["shop:Item", {"a": 1, "a?": pack(2)}]))),
    "too deep": b"\x91" * 5000 + b"\x01",
}


@pytest.mark.parametrize("in_row", [False, True], ids=["attribute", "row"])
@pytest.mark.parametrize("stored", INVALID_VALUES.values(), ids=list(INVALID_VALUES))
def test_an_invalid_value_fails_the_export(
    stored: bytes, in_row: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-123] An undecodable value fails the export, and the error names the actor and its attribute.

    No output file is left.
    """
    write_backup(tmp_path, {**ONE_CART, "cart/bob": {"bad": [(pack(1), stored)] if in_row else stored}})
    assert export(tmp_path) == 78
    assert "'bad' of the actor 'cart/bob'" in capsys.readouterr().err
    assert file_names(tmp_path) == ["backup"]


@pytest.mark.parametrize("record", [[], {"a": None}, {"a": -1}, {1: b"\1"}, {"a": b"\1", "a?": b"\2"}])
def test_an_invalid_record_fails_the_export(
    record: object, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-123] A malformed map of attributes fails the export, which names the actor and leaves no file."""
    write_backup(tmp_path, ONE_CART, {actor_key("cart/bob"): bytes(REVISION_BYTES) + pack(record)})
    assert export(tmp_path) == 78
    assert "the record of the actor 'cart/bob'" in capsys.readouterr().err
    assert file_names(tmp_path) == ["backup"]


def test_a_missing_or_damaged_backup_leaves_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """[ACTOR-123] Exporting a missing or damaged backup exits with status 78, says why, and creates no file."""
    assert export(tmp_path) == 78
    assert f"backup: {NOT_FOUND}" in capsys.readouterr().err
    write_backup(tmp_path, ONE_CART)
    backup = tmp_path / "backup"
    backup.write_bytes(backup.read_bytes().replace(b"tea", b"tee"))
    assert export(tmp_path) == 78
    assert "not a valid backup" in capsys.readouterr().err
    assert file_names(tmp_path) == ["backup"]


def test_a_full_disk_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-123] On a full disk, the export says so, exits with status 74, and removes its partial file."""
    connect = sqlite3.connect

    def connect_with_little_space(path: Path, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(path, **options)
        connection.execute("PRAGMA max_page_count = 10")
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_with_little_space)
    write_backup(tmp_path, {"file": {"data": pack(bytes(1 << 20))}})
    assert export(tmp_path) == 74
    assert "disk is full" in capsys.readouterr().err
    assert file_names(tmp_path) == ["backup"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_export_leaves_nothing(
    number: signal.Signals, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-123] On SIGINT or SIGTERM, the export exits with status 130 and removes its partial file."""
    write_backup(tmp_path, ONE_CART)
    during_export(monkeypatch, lambda: signal.raise_signal(number))
    # A shell starts background jobs with SIGINT ignored.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        assert export(tmp_path) == 130
    finally:
        signal.signal(signal.SIGINT, previous)
    assert file_names(tmp_path) == ["backup"]


@pytest.mark.parametrize("name", ["db", "db-journal", "db-wal"])
def test_a_name_that_is_taken_is_refused(name: str, tmp_path: Path) -> None:
    """[ACTOR-123] `casty export` refuses an output path that already exists, even as a dangling symbolic link.

    It also refuses if an earlier database has left its journal file there.
    """
    write_backup(tmp_path, ONE_CART)
    if sys.platform == "win32":  # a symbolic link needs a privilege
        (tmp_path / name).touch()
    else:
        (tmp_path / name).symlink_to("elsewhere")
    assert export(tmp_path) == 64
    assert file_names(tmp_path) == ["backup", name]


def test_a_file_that_appears_during_the_export_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-123] If another program creates the output file meanwhile, the export fails and keeps it."""
    write_backup(tmp_path, ONE_CART)
    during_export(monkeypatch, lambda: (tmp_path / "db").write_text("precious"))
    assert export(tmp_path) == 64
    assert (tmp_path / "db").read_text(encoding="utf-8") == "precious"
    assert file_names(tmp_path) == ["backup", "db"]


@pytest.mark.platforms("linux", "darwin", reason="Windows has no file modes")
def test_only_the_owner_can_ever_read_the_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-123] The exported file has mode 0600 both during and after the export, even with a umask of 0."""
    modes: dict[str, int] = {}

    def record_modes() -> None:
        for path in tmp_path.iterdir():
            if path.name != "backup":
                modes[path.suffix] = stat.S_IMODE(path.stat().st_mode)

    write_backup(tmp_path, ONE_CART)
    during_export(monkeypatch, record_modes)
    previous = os.umask(0)
    try:
        assert export(tmp_path) == 0
    finally:
        os.umask(previous)
    record_modes()
    assert modes == {".unfinished": 0o600, "": 0o600}
