"""Writing to and reading from secondary indexes whose builds have finished."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from enum import Enum, IntEnum, StrEnum
from typing import Any, NamedTuple

import msgpack
import pytest

import casty
from casty.testing import Cluster
from tests.replicated.indexes.people import (
    App,
    Delete,
    Directory,
    Emails,
    Person,
    Run,
    SharingPerson,
    UniquePerson,
    Update,
    emails,
    index_keys,
    run,
    scripts,
    update,
)
from tests.replicated.inside import engine_of, stored


@pytest.mark.extended
@pytest.mark.parametrize("is_paged", [False, True])
@pytest.mark.usefixtures("no_name_collisions")
async def test_selections_and_pages_match_a_sorted_list(cluster: Cluster, is_paged: bool) -> None:
    """[ACTOR-117] `where`, `range`, `len` and `page` agree with a sorted list, even for a transaction's own
    changes.
    """
    options: dict[str, Any] = {"max_store_size": 4000} if is_paged else {}
    system = await cluster.start(1, App(UniquePerson), **options)
    draw = random.Random(1)
    tags = ["", "a", "a\0", "ab", "é"]
    model: dict[str, Update] = {}

    async def change_and_compare(ctx: Any) -> None:
        for key in draw.sample(["1", "10", "2", "3", "ü", "x/y"], 3):
            if draw.random() < 0.2:
                model.pop(key, None)
                await ctx.ref(f"person/{key}").ask(Delete())
            else:
                model[key] = Update(f"{draw.randrange(5)}@{key}", tuple(draw.sample(tags, draw.randrange(5))))
                await ctx.ref(f"person/{key}").ask(model[key])
        rows = sorted((tag, each.email, key) for key, each in model.items() for tag in each.tags)
        entries = ctx.index("person", UniquePerson.by_tag)
        tag = draw.choice(tags)
        cases: list[tuple[Any, list[Any]]] = [
            (entries, rows),
            (entries.where(tag), [row[1:] for row in rows if row[0] == tag]),
            (entries.range("a", tag), [row for row in rows if "a" <= row[0] < tag]),
            (entries.where(tag).range("2"), [row[1:] for row in rows if row[0] == tag and row[1] >= "2"]),
            (entries.range(stop="ab").where(tag), [row[1:] for row in rows if row[0] == tag < "ab"]),
        ]
        for (selection, ascending), reverse, offset in itertools.product(cases, (False, True), (0, 1, 4)):
            expected = ascending[::-1] if reverse else ascending
            assert len(selection) == len(expected)
            assert selection.page(3, offset=offset, reverse=reverse) == expected[offset:][:3]
            for number, row in enumerate(expected, 1):
                page = selection.page(2, offset=offset, after=row, reverse=reverse)
                assert page == expected[number + offset :][:2]

    for _ in range(25):
        await run(system, change_and_compare)
        await asyncio.sleep(1)
    assert engine_of(cluster.systems["n1"]).store.data.is_paged == is_paged


@pytest.mark.extended
async def test_a_duplicate_reaches_a_client_and_changes_nothing(cluster: Cluster) -> None:
    """[ACTOR-119] A write that violates a unique index changes nothing, and raises a DuplicateError without the
    value.

    The constraint holds from a new cluster's first write, and a deletion frees a value.
    """
    await cluster.start(3, App(UniquePerson))
    async with cluster.connect() as client:
        await update(client, 1, "secret")
        with pytest.raises(casty.DuplicateError) as raised:
            await update(client, 2, "secret", "tag")
        assert raised.value.index == "by_email"
        assert "secret" not in f"{raised.value} {raised.value!r}"
        await update(client, 1, "secret", "tag")
        await update(client, 3, "secrets")
        assert await emails(client) == [("secret", "1"), ("secrets", "3")]
        await client.ref("person/1", Person).ask(Delete())
        await update(client, 2, "secret")
        assert await emails(client) == [("secret", "2"), ("secrets", "3")]


async def test_a_failed_step_rolls_back_its_entries(cluster: Cluster) -> None:
    """[ACTOR-117], [ACTOR-119] A failed nested ask undoes its index changes, and the rest of the transaction
    keeps its own.
    """
    system = await cluster.start(1, App(UniquePerson))

    async def fail_after_writing(ctx: Any) -> None:
        await update(ctx, 1, "moved")
        await update(ctx, 2, "a")
        raise casty.ApplicationError

    async def outer(ctx: Any) -> object:
        await update(ctx, 1, "a")
        with contextlib.suppress(casty.ApplicationError):
            await ctx.ref("directory/inner").ask(Run(fail_after_writing.__qualname__))
        with pytest.raises(casty.DuplicateError):
            await update(ctx, 3, "a")
        await update(ctx, 4, "moved")
        return ctx.index("person", UniquePerson.by_email).page(10)

    scripts[fail_after_writing.__qualname__] = fail_after_writing
    assert await run(system, outer) == await emails(system) == [("a", "1"), ("moved", "4")]


@pytest.mark.extended
async def test_an_observer_sees_changes_to_an_index(cluster: Cluster) -> None:
    """[ACTOR-117] An observed query that reads an index yields a new result soon after an entry is added or
    removed.
    """
    system = await cluster.start(3, App(UniquePerson))
    async with contextlib.aclosing(system.ref("directory", Directory).observe(Emails())) as observed:
        assert await anext(observed) == []
        began = cluster.now
        await update(system, 1, "a")
        assert await anext(observed) == [("a", "1")]
        await system.ref("person/1", Person).ask(Delete())
        assert await anext(observed) == []
        assert cluster.now - began < timedelta(seconds=2)
    assert not [key for key in index_keys(cluster.systems[await cluster.leader()]) if key.startswith(b"q")]


class Color(Enum):
    RED = "secret"


NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)

RESULTS: dict[str, Any] = {
    "none": lambda self: None,
    "bare": lambda self: ("secret",),
    "enum": lambda self: [(Color.RED,)],
    "float": lambda self: [("secret", 1.5)],
    "nested": lambda self: [(("secret",),)],
    "long": lambda self: [("secret" * 400,)],
    "endless": lambda self: ((number,) for number in itertools.count()),
    "raises": lambda self: dict[str, str]()["secret"],
    "typo": lambda self: [(self.emial,)],
    "context": lambda self: self.context.index("person", type(self).by_email),
    "time": lambda self: [(int(self.context.time),)],
    "is_new": lambda self: ((self.context.is_new,) for _ in range(1)),
    "key": lambda self: [(self.context.key,)],
    "utc": lambda self: [(NOON, True)],
    "east": lambda self: [(NOON.astimezone(timezone(timedelta(hours=2))), True)],
}


class Moody(Person):
    @casty.index
    def by_email(self) -> Any:
        return RESULTS[self.email](self)


async def test_an_invalid_result_fails_the_message_without_showing_values(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-121] If an index method raises, returns invalid entries or misuses the context, the message fails.

    The error explains why, and neither it nor the log contains an indexed value.
    """
    system = await cluster.start(1, App(Moody))
    await update(system, 1, "utc")
    for email, text in {
        "none": "returned NoneType; return a list of tuples",
        "bare": "returned an entry of type str",
        "enum": "use the member's `name` or `value`",
        "float": "cannot hold a value of type float; convert it to an int",
        "nested": "cannot hold a value of type tuple",
        "long": "the limit is 2,048",
        "endless": "more than 1,000 entries",
        "raises": "raised KeyError at .*test_transactions.py",
        "typo": "raised AttributeError at .*test_transactions.py",
        "context": "used self.context.index, but may depend only on the actor's state",
        "time": "used self.context.time",
        "is_new": "used self.context.is_new",
    }.items():
        with pytest.raises(casty.ActorFailedError, match=f"index method person.by_email .*{text}") as raised:
            await update(system, 1, email)
        assert "secret" not in str(raised.value)
    assert "secret" not in caplog.text
    assert await emails(system) == [(NOON, True, "1")]
    await update(system, 1, "key")
    assert await emails(system) == [("1", "1")]


async def test_a_row_changes_even_if_it_sorts_the_same(cluster: Cluster) -> None:
    """[ACTOR-117] An index entry is updated even if the new value sorts the same, like one instant in another
    time zone.
    """
    system = await cluster.start(1, App(Moody))
    await update(system, 1, "utc")
    await update(system, 1, "east")
    [(moment, flag, _)] = await emails(system)
    assert moment.hour == 14
    assert flag is True


async def test_a_bound_of_another_kind_of_time_is_rejected(cluster: Cluster) -> None:
    """[ACTOR-121] On an index of aware datetimes, `range` raises TypeError for a naive datetime or a date as a
    bound.
    """
    system = await cluster.start(1, App(Moody))
    naive = NOON.replace(tzinfo=None)

    async def select(ctx: Any) -> None:
        entries = ctx.index("person", Moody.by_email)
        assert len(entries.range(naive)) == 0
        await update(ctx, 1, "utc")
        assert len(entries.range(NOON)) == 1
        with pytest.raises(TypeError, match="is a naive datetime, but must be an aware datetime"):
            entries.range(naive)
        with pytest.raises(TypeError, match="is a date, but must be an aware datetime"):
            entries.range(stop=NOON.date())

    await run(system, select)


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Status(StrEnum):
    OPEN = "open"


MIXED_VALUES: dict[str, int | str | None] = {"none": None, "number": 5, "text": "m"}


class Typed(UniquePerson):
    @casty.index
    def by_value(self) -> list[tuple[int | str | None]]:
        return [(MIXED_VALUES[self.email],)]

    @casty.index
    def by_anything(self) -> Any:
        return self.by_value()

    @casty.index
    def by_status(self) -> list[tuple[Status, Level | None]]:
        return [(Status.OPEN, Level.HIGH)]


async def test_a_range_selects_only_values_of_the_type_of_its_bounds(cluster: Cluster) -> None:
    """[ACTOR-121] `range` on an index of mixed types returns only values of its bounds' type, and so never
    includes None.
    """
    system = await cluster.start(1, App(Typed))

    async def select(ctx: Any) -> None:
        entries = ctx.index("person", Typed.by_value)
        unannotated = ctx.index("person", Typed.by_anything)
        with pytest.raises(TypeError, match=r"is a date, but Typed.by_value declares int \| str \| None"):
            entries.range(NOON.date())
        with pytest.raises(TypeError, match=r"where\(\) is a bytes object"):
            entries.where(b"m")
        with pytest.raises(TypeError, match="are an int and a str"):
            entries.range(1, "z")

        await update(ctx, "none", "none")
        await update(ctx, "number", "number")
        assert len(entries.range("a")) == 0
        with pytest.raises(TypeError, match="is a str, but must be an int"):
            unannotated.range("a")

        await update(ctx, "text", "text")
        for each in entries, unannotated:
            assert each.range(stop=9).page(9) == each.range(0).page(9) == [(5, "number")]
            assert each.range(stop="z").page(9) == each.range("a").page(9) == [("m", "text")]
            assert each.where(None).page(9) == [("none",)]
            assert len(each.range()) == 3

    await run(system, select)


async def test_enum_members_are_indexed_as_their_values(cluster: Cluster) -> None:
    """[ACTOR-117] `IntEnum` and `StrEnum` members are stored as plain values, and read back as members.

    Either form works as a bound or cursor, and a version without the class can read the stored row.
    """
    system = await cluster.start(1, App(Typed))
    await update(system, 1, "none")
    await update(system, 2, "text")

    async def read(ctx: Any) -> None:
        entries = ctx.index("person", Typed.by_status)
        first, second = entries.page(2)
        assert first[0] is Status.OPEN
        assert first[1] is Level.HIGH
        assert entries.page(2, after=first) == entries.page(2, after=("open", 2, "1")) == [second]
        assert len(entries.where(Status.OPEN).range(Level.HIGH)) == len(entries.where("open").range(2)) == 2
        assert len(entries.where(Status.OPEN).range(stop=Level.HIGH)) == 0

    await run(system, read)
    rows = stored(cluster.systems["n1"], b"qperson\0by_status\0+").values()
    assert [msgpack.unpackb(row) for row in rows] == [["open", 2, "1"], ["open", 2, "2"]]


class Dated(UniquePerson):
    @casty.index
    def by_time(self) -> Iterator[tuple[str, datetime | None]]:
        yield (self.email, NOON)

    @casty.index
    def by_path(self) -> list[tuple[str, ...]]:
        return [tuple(self.email.split("/"))]


async def test_a_cursor_of_another_type_is_rejected(cluster: Cluster) -> None:
    """[ACTOR-121] `page` raises TypeError if the cursor `after` has other types than the index's entries."""
    system = await cluster.start(1, App(Dated))
    await update(system, 1, "secret", "tag")

    async def read(ctx: Any) -> None:
        by_email = ctx.index("person", Dated.by_email)
        by_tag = ctx.index("person", Dated.by_tag)
        by_time = ctx.index("person", Dated.by_time)
        selections = [by_email.where("secret"), by_email, by_tag, by_time, by_time.where("secret")]
        for source, target in itertools.permutations(selections, 2):
            with pytest.raises(TypeError, match="do not match the return annotation of") as raised:
                target.page(1, after=source.page(1)[0])
            assert "secret" not in str(raised.value)
        with pytest.raises(TypeError, match="`after` is a naive datetime, but must be an aware datetime"):
            by_time.page(1, after=("secret", NOON.replace(tzinfo=None), "1"))

    await run(system, read)


async def test_a_cursor_need_not_be_an_entry_of_the_selection(cluster: Cluster) -> None:
    """[ACTOR-117] `page` accepts a cursor whose entry no longer exists, or lies outside the selected range."""
    system = await cluster.start(1, App(Dated))
    await update(system, 1, "a")
    await update(system, 2, "c")

    async def read(ctx: Any) -> None:
        by_email = ctx.index("person", Dated.by_email)
        assert by_email.page(5, after=["b", "gone"]) == [("c", "2")]
        assert by_email.range("b").page(5, after=("", "gone")) == [("c", "2")]
        assert ctx.index("person", Dated.by_time).where("a").page(5, after=(None, "gone")) == [(NOON, "1")]
        assert ctx.index("person", Dated.by_path).page(5, after=("a", "b", "gone")) == [("c", "2")]

    await run(system, read)


def test_an_index_method_can_be_called_on_an_instance() -> None:
    person = UniquePerson()
    person.email = "a"
    assert person.by_email() == [("a",)]


class Ranking(NamedTuple):
    email: str
    rank: int


type Scores = tuple[str, *tuple[int, ...]]


class Ranked(UniquePerson):
    @casty.index
    def by_rank(self) -> list[Ranking]:
        return [Ranking(self.email, 1)]

    @casty.index
    def by_rank_or_tag(self) -> list[Ranking | tuple[str, str]]:
        return [Ranking(self.email, 1)]

    @casty.index
    def by_scores(self) -> list[Scores]:
        return [(self.email, 1, 2)]


async def test_a_row_is_a_valid_cursor_however_the_entries_are_annotated(cluster: Cluster) -> None:
    """[ACTOR-121] A row that `page` returned works as its cursor `after`, however the index is annotated.

    The test covers entries that are named tuples, unions of tuples, and tuples of variable length.
    """
    system = await cluster.start(1, App(Ranked))
    await update(system, 1, "a")
    await update(system, 2, "b")

    async def read(ctx: Any) -> None:
        for index in (Ranked.by_rank, Ranked.by_rank_or_tag, Ranked.by_scores):
            entries = ctx.index("person", index)
            first, second = entries.page(2)
            assert entries.page(2, after=first) == [second]
        with pytest.raises(TypeError, match="do not match the return annotation of"):
            ctx.index("person", Ranked.by_rank).page(1, after=("a", "first", "1"))

    await run(system, read)


async def test_misuse_of_an_index_is_explained(cluster: Cluster) -> None:
    """[ACTOR-121] Invalid arguments to `ctx.index`, `where` and `page`, or use after `receive`, raise errors
    that say why.
    """
    system = await cluster.start(1, App(UniquePerson))
    kept: list[Any] = []

    async def misuse(ctx: Any) -> None:
        entries = ctx.index("person", UniquePerson.by_email)
        kept.append(entries)
        with pytest.raises(casty.ActorNotFoundError, match="unknown actor type"):
            ctx.index("person/1", UniquePerson.by_email)
        with pytest.raises(TypeError, match=r"does not have the index SharingPerson\.by_email"):
            ctx.index("person", SharingPerson.by_email)
        with pytest.raises(TypeError, match="decorated with"):
            ctx.index("person", "by_email")
        with pytest.raises(TypeError, match="taken from its class"):
            ctx.index("person", UniquePerson().by_email)
        with pytest.raises(TypeError, match="type float"):
            entries.where(1.5)
        with pytest.raises(TypeError, match="must be a row"):
            entries.page(1, after="key")
        with pytest.raises(ValueError, match="offset must not be negative"):
            entries.page(1, offset=-1)

    await run(system, misuse)
    with pytest.raises(RuntimeError, match="only until `receive` returns"):
        len(kept[0])


async def test_an_invalid_method_is_rejected_where_it_is_declared(cluster: Cluster) -> None:
    """[ACTOR-121] An index method that is async, takes arguments or is a property raises TypeError.

    So does replicating a class whose index has two names, or the name of an attribute.
    """

    async def asynchronous(self: object) -> None:
        pass

    methods: list[tuple[Any, str]] = [
        (asynchronous, "must not be async"),
        (lambda self, other: [], "must take only `self`"),
        (property(lambda self: []), "must be a plain method"),
    ]
    for method, text in methods:
        with pytest.raises(TypeError, match=text):
            casty.index(method)

    system = await cluster.start(1, App(None))
    with pytest.raises(TypeError, match="both an index and an attribute"):
        system.replicate("a", type("Clash", (Person,), {"email": SharingPerson.by_email}))
    with pytest.raises(TypeError, match="are the same index"):
        system.replicate("b", type("Alias", (SharingPerson,), {"other": SharingPerson.by_email}))


async def test_the_stored_keys_have_the_specified_layout(cluster: Cluster) -> None:
    """REPLICA-18: An index is stored under exactly the keys, and with the encodings, that the spec gives.

    The test checks the index's build state, one entry, and the list of entries that one actor has in it.
    """
    system = await cluster.start(1, App(SharingPerson))
    await update(system, "k", "a")
    member = cluster.systems["n1"]
    [(key, state)] = stored(member, b"b").items()
    assert key == b"bperson\0by_email"
    assert msgpack.unpackb(state[16:]) == [False, b"\xff", "", ""]
    assert {key: msgpack.unpackb(value) for key, value in stored(member, b"q").items()} == {
        b"qperson\0by_email\0+sa\0\0\0k": ["a", "k"],
        b"qperson\0by_email\0-k": [b"sa\0\0"],
    }


async def test_a_change_feed_cannot_read_an_index(cluster: Cluster) -> None:
    """[ACTOR-117] A change feed whose query reads an index yields `QueryFailed`, which says that it cannot."""

    def setup(system: casty.DistributedActorSystem) -> None:
        Directory.kind = UniquePerson
        system.replicate("person", UniquePerson)
        system.replicate("directory", Directory, changes=True)

    async def do_nothing(ctx: Any) -> None:
        pass

    system = await cluster.start(1, setup)
    await run(system, do_nothing)
    async with contextlib.aclosing(system.changes("directory", Emails())) as feed:
        change = await anext(feed)
    assert isinstance(change, casty.QueryFailed)
    assert "cannot read an index" in str(change.error)


async def test_an_unknown_error_class_is_not_mistaken_for_castys_duplicate_error(cluster: Cluster) -> None:
    """[ACTOR-77] An application's error class named `DuplicateError` is not resolved to `casty.DuplicateError`.

    An application may have a `DuplicateError` of its own, which its callers may lack.
    """
    system = await cluster.start(1, App(None))
    encoded: list[object] = ["shop.errors:DuplicateError", "taken", ["taken"], {}]
    engine_of(system).registry.codecs.actor_relocations.follow_error(encoded)
    assert encoded[0] == "shop.errors:DuplicateError"
