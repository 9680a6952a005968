"""Upgrading a replicated actor class: schema changes and mixed-version clusters."""

import asyncio
from collections import Counter, defaultdict, deque, namedtuple
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum, Flag
from itertools import count
from typing import Any

import pytest

from casty import (
    ActorFailedError,
    ActorNotFoundError,
    Changed,
    DistributedActorSystem,
    OverloadedError,
    ReplicatedActor,
    Table,
    UpToDate,
)
from casty.replicated.execution.executor import Executor
from casty.replicated.execution.time_limit import TimeLimitExceeded
from casty.replicated.leader import client_writes
from casty.testing.cluster import Setup
from tests.replicated.inside import calls_of, engine_of, followers, stored
from tests.replicated.scripts import NOTES, Context, Do, Scripted, World, do, note, read

pytestmark = pytest.mark.extended

STATE = read(lambda self, ctx: {name: dict(v) if isinstance(v, Table) else v for name, v in vars(self).items()})
TOUCH = do(lambda self, ctx: None)

type Version = type[ReplicatedActor[Any]]


def version(migrate: Callable[[dict[str, Any]], object] | None = None, **attributes: object) -> Version:
    """Return an actor class whose constructor sets `attributes`."""
    methods: dict[str, object] = {"__init__": lambda self: self.__dict__.update(attributes)}
    return type("It", (Scripted,), methods | ({"migrate": staticmethod(migrate)} if migrate else {}))


def rename(stored: dict[str, Any]) -> dict[str, Any]:
    return {{"a": "b"}.get(name, name): value for name, value in stored.items()}


def program(kind: Version | None, *, has_changes: bool = False) -> Setup:
    """Return a setup function that replicates `kind` as "it", or retires that actor type if `kind` is None."""

    def setup(system: DistributedActorSystem) -> None:
        system.replicate("other", Scripted)
        if kind is None:
            system.retire("it")
        else:
            system.replicate("it", kind, changes=has_changes)

    return setup


async def test_attributes_can_be_added_and_removed_without_loss(world: World) -> None:
    """[ACTOR-61] New attributes come from the constructor.

    Unknown ones are preserved, and not mistaken for a rename.
    """
    await world.start(program(version(a=1, rows={1: 2})))
    await world.ask("it", TOUCH)
    for kind, expected in (
        (version(a=5, b=2, rows=Table()), {"a": 1, "b": 2, "rows": {1: 2}}),
        (version(a=5), {"a": 1}),
        (version(a=5, c=3), {"a": 1, "c": 3}),
        (version(a=5, b=7, c=7, rows=Table()), {"a": 1, "b": 2, "c": 3, "rows": {1: 2}}),
        (version(rows={}), {"rows": {1: 2}}),
    ):
        await world.deploy(program(kind))
        await world.ask("it", TOUCH)
        assert await world.ask("it", STATE) == expected
    assert await world.ask("it", read(lambda self, ctx: self.rows)) == {1: 2}, "it is a dict again"


async def test_a_rename_waits_for_migrate(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-61], [ACTOR-57] Asks fail, timers and sent messages wait up to a limit, and nothing is lost."""
    monkeypatch.setattr(client_writes, "OUTBOX_MAX", 1)
    await world.start(program(version(a=Table({1: 2}), notes=[])), accept_unreadable=True)
    await world.ask("it", do(lambda self, ctx: [bool(ctx.send_after(100 + n, note(n))) for n in range(2)]))
    for migrate, why in (
        (dict.popitem, "returned tuple"),
        (lambda stored: rename(stored) | {"c": Table({1: stored["notes"]})}, "hold the same list"),
        (None, "looks like a rename. If only the name changed"),
    ):
        await world.deploy(program(version(migrate, b=Table(), notes=[])))
        text = f"it cannot be read: it has the attributes 'a', 'notes', and It has 'b', 'notes': .*{why}"
        for message in (TOUCH, STATE):
            with pytest.raises(ActorFailedError, match=text):
                await world.ask("it", message)
    await world.ask("other", do(lambda self, ctx: ctx.ref("it").send(note("sent"))))
    with pytest.raises(OverloadedError, match="no effect: 1 messages queued for it"):
        await world.ask("other", do(lambda self, ctx: ctx.ref("it").send(note("refused"))))
    await asyncio.sleep(200)
    outbox = await world.operate("outbox")
    assert (outbox["waiting"], round(outbox["age"])) == (1, 200)
    waiting = outbox["channels"]
    assert [(each["timer"], each["size"], "cannot be read" in each["problem"]) for each in waiting] == [
        (False, 1, True),
        (True, 1, True),
        (True, 1, True),
    ]
    await world.deploy(program(version(rename, b=Table(), notes=[])), (await followers(world.cluster))[0])
    await asyncio.sleep(5)
    state = await world.ask("it", STATE)
    assert (state["b"], [each for each in state["notes"] if each != "sent"]) == ({1: 2}, [0, 1])
    assert "sent" in state["notes"]


async def test_catching_an_exception_cannot_hide_another_actors_unreadable_state(world: World) -> None:
    """[ACTOR-76], REPLICA-16: An actor that asks an unreadable actor fails even if it catches the error, so it
    cannot act on a failure that a deploy caused.
    """

    async def careless(self: Scripted, ctx: Context) -> None:
        with suppress(BaseException):
            await ctx.ref("it").ask(TOUCH)
        self.notes.append("it has nothing")

    await world.start(program(version(a=1)), accept_unreadable=True)
    await world.ask("it", TOUCH)
    await world.deploy(program(version(b=1)))
    with pytest.raises(ActorFailedError, match="the state of it cannot be read"):
        await world.ask("other", do(careless))
    assert [key async for key in world.client.keys("other")] == []


async def test_migrate_that_keeps_the_old_attribute_name_fails(world: World) -> None:
    """[ACTOR-61] A `migrate` that copies an attribute without removing it is rejected, because it would restore
    the old value on every message.
    """
    await world.start(program(version(a=1)), accept_unreadable=True)
    await world.ask("it", TOUCH)
    await world.deploy(program(version(lambda stored: stored | {"b": stored["a"]}, b=0)))
    await world.ask("it", do(lambda self, ctx: setattr(self, "b", 2)))
    with pytest.raises(ActorFailedError, match="remove the old name"):
        await world.ask("it", STATE)
    await world.deploy(program(version(a=1, rows=Table({1: 0}))))
    await world.ask("it/rows", TOUCH)
    await world.deploy(
        program(version(lambda stored: stored["rows"].update({1: stored["a"]}) or stored, rows=Table()))
    )
    with pytest.raises(ActorFailedError, match="remove the old name"):
        await world.ask("it/rows", TOUCH)


async def after_deploy(world: World, old: Version, new: Version, change: Do = TOUCH) -> Any:
    """Write with `old`, deploy `new`, and return the actor's state after one message, or the error's text."""
    await world.start(program(old), accept_unreadable=True)
    await world.ask("it", change)
    await world.deploy(program(new))
    try:
        await world.ask("it", TOUCH)
    except ActorFailedError as error:
        return str(error)
    return await world.ask("it", STATE)


@dataclass
class Money:
    cents: int


def assign(value: object) -> Do:
    return do(lambda self, ctx: setattr(self, "a", value))


@pytest.mark.parametrize(
    ("old", "change", "new", "expected"),
    [
        (Table({1: 2}), TOUCH, Counter[int](), Counter({1: 2})),
        (Counter({1: 2}), TOUCH, defaultdict[int, int](int), defaultdict(int, {1: 2})),
        ([1, 2], TOUCH, deque[int](maxlen=2), deque([1, 2], 2)),
        ([1, 2], TOUCH, deque[int](maxlen=1), "it has the type list; expected deque"),
        ({1.5: 0}, TOUCH, Table[Any, int](), "it has the type dict; expected Table"),
        ({1: 0}, TOUCH, Table[str, int](), "it has the type dict; expected Table"),
        (1, TOUCH, Money(0), "it has the type int; expected Money; convert it in the static method"),
        (1.5, TOUCH, Decimal(0), "it has the type float; expected Decimal"),
        (None, TOUCH, [0], "it has the type NoneType; expected list"),
        (1, TOUCH, 0.0, "it has the type int; expected float"),
        (Decimal(1), TOUCH, 0, "it has the type Decimal; expected int"),
        (0, assign(1.5), 0, 1.5),
        (None, assign([1]), None, [1]),
        (0, assign(Money(1)), 1, Money(1)),
        ((), assign([1]), (), [1]),
        (0, assign(Money(1)), "", "it has the type Money; expected str"),
        (Table[int, int]({1: 2}), TOUCH, Table[int | None, int](), {1: 2}),
        (Table[int, int]({1: 2}), TOUCH, Table[str, int](), "it has the key 1; expected <class 'str'>"),
        (Table[int, int]({1: 2}), TOUCH, Table[int, Money](), "it has the value 2; expected Money"),
        (Table[int, Money]({1: 2}), TOUCH, Table[int, Money](), {1: 2}),
        (
            Table[Any, int]({(1, 2): 0}),
            TOUCH,
            Table[tuple[int, int, int], int](),
            "expected tuple[int, int, int]",
        ),
    ],
)
@pytest.mark.slow_except(
    "*-change0-*", "*-change3-*", "*-change6-*", "*-change13-*", "*-change16-*", "*-change18-*"
)
async def test_changed_attribute_type_is_converted_or_refused(
    world: World, old: object, change: Do, new: object, expected: object
) -> None:
    """[ACTOR-95] A type that `receive` chose, rather than the constructor, is left alone."""
    state = await after_deploy(world, version(a=old), version(a=new), change)
    assert expected in state if isinstance(expected, str) else repr(state) == repr({"a": expected})


async def test_migrate_converts_a_type_once(world: World) -> None:
    """[ACTOR-95]."""
    new = version(lambda stored: {"a": Money(stored["a"])}, a=Money(0))
    assert await after_deploy(world, version(a=7), new) == {"a": Money(7)}


async def test_a_result_of_migrate_that_cannot_be_saved_is_unreadable(world: World) -> None:
    """[ACTOR-61] The record counts as unreadable, so its timers wait instead of failing."""
    new = version(lambda stored: {"a": Money(stored["a"].bit_count)}, a=Money(0))
    assert "cannot be read: attribute 'a' of It cannot be saved" in await after_deploy(world, version(a=7), new)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (Enum("Key", "A B"), Enum("Key", "B A")),
        (Flag("Key", "A B"), Flag("Key", "C A B")),
        (namedtuple("Key", "A B"), namedtuple("Key", "B A")),
        (namedtuple("Key", "A B"), namedtuple("Key", "A B C", defaults=[0])),
    ],
)
@pytest.mark.slow_except("Key-Key0")
async def test_table_needs_migrate_when_its_key_type_changes(world: World, old: Any, new: Any) -> None:
    """[ACTOR-95], REPLICA-6: `migrate` is needed even after a version without the table, but not if the
    affected rows are gone.
    """
    kind = old

    def key() -> object:
        return "x", kind.A if issubclass(kind, Enum) else kind(A=1, B=2)

    def with_key(actor: Version) -> Setup:
        def setup(system: DistributedActorSystem) -> None:
            system.register_type(kind, "app:Key")
            program(actor)(system)

        return setup

    await world.start(with_key(version(rows=Table())), accept_unreadable=True)
    for name in "it", "it/empty":
        await world.ask(name, do(lambda self, ctx: self.rows.update({key(): 1})))
    await world.ask("it/empty", do(lambda self, ctx: self.rows.pop(key())))
    kind, find = new, do(lambda self, ctx: self.rows.get(key()))
    await world.deploy(with_key(version(dict)))
    await world.ask("it", TOUCH)
    for migrate in None, dict:
        await world.deploy(with_key(version(migrate, rows=Table())))
        assert await world.ask("it/empty", find) is None
        with pytest.raises(ActorFailedError, match=r"its keys contain Key, and .* changed; .* a new Table"):
            await world.ask("it", find)
    await world.deploy(with_key(version(lambda stored: {"rows": Table(stored["rows"].items())}, rows=Table())))
    assert [await world.ask("it", find) for _ in range(2)] == [1, 1]
    assert len(stored(world.cluster.systems[await world.cluster.leader()], b"r")) == 1


@pytest.mark.parametrize("placeholder", [date.min, date(1970, 1, 1), date.max])
@pytest.mark.slow_except("placeholder0")
async def test_a_new_placeholder_date_needs_no_migrate(world: World, placeholder: date) -> None:
    """[ACTOR-61]."""
    assert await after_deploy(world, version(), version(day=placeholder)) == {"day": placeholder}


@pytest.mark.parametrize("initial", [count().__next__, date.today])
@pytest.mark.parametrize("migrate", [None, lambda stored: stored | {"id": 1}])
@pytest.mark.slow_except("None-today", "<lambda>-__next__")
async def test_nondeterministic_initial_value_of_a_new_attribute_needs_migrate(
    world: World, migrate: Any, initial: Any
) -> None:
    """[ACTOR-61] This includes a value that stays the same until midnight."""
    new = type("It", (version(migrate),), {"__init__": lambda self: setattr(self, "id", initial())})
    state = await after_deploy(world, version(), new)
    assert state == {"id": 1} if migrate else "the initial value of 'id' may differ each time" in state


@pytest.mark.parametrize(
    ("migrate", "is_kept"),
    [
        (lambda stored: {"b": stored["a"] if "a" in stored else stored["b"]}, True),
        (lambda stored: {name: value for name, value in stored.items() if name == "b"}, True),
        (lambda stored: (stored.pop("rows"), stored)[1], False),
        (lambda stored: ((copy := stored.copy()).pop("rows"), copy)[1], False),
    ],
)
@pytest.mark.slow_except("*-True0", "*-False0")
async def test_migrate_preserves_attributes_that_it_does_not_read(
    world: World, migrate: Any, is_kept: bool
) -> None:
    """[ACTOR-61]."""
    await world.start(program(new := version(b=1, rows=Table())))
    await world.ask("it", do(lambda self, ctx: self.rows.update(x=1)))
    await world.deploy(program(version(migrate, b=0)))
    for _ in range(2):
        await world.ask("it", TOUCH)
    await world.deploy(program(new))
    assert await world.ask("it", STATE) == {"b": 1, "rows": {"x": 1} if is_kept else {}}


async def test_timer_waits_without_retrying_while_state_conversion_is_too_large(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-61], [ACTOR-95] The timer fires after a deploy, or after its actor changes."""
    await world.start(
        program(old := version(rows=Table(), notes=[])), max_frame_size=1 << 20, accept_unreadable=True
    )
    for name in "it", "it/deleted":
        for _ in range(3):
            await world.ask(name, do(lambda self, ctx: self.rows.update({len(self.rows): bytes(400_000)})))
        await world.ask(name, do(lambda self, ctx: bool(ctx.send_after(100, note("rung")))))
    await world.deploy(program(version(rows={}, notes=[])))
    with pytest.raises(ActorFailedError, match=r"cannot be read: its conversion writes 1,2.* another name"):
        await world.ask("it", TOUCH)
    await asyncio.sleep(100)
    runs = calls_of(monkeypatch, Executor, "run")
    await asyncio.sleep(100)
    assert (len(runs), len((await world.operate("outbox"))["channels"])) == (0, 2)
    await world.operate("delete", actor="it/deleted", start=b"")
    await asyncio.sleep(3)
    assert len((await world.operate("outbox"))["channels"]) == 1
    await world.deploy(program(old))
    assert await world.ask("it", NOTES) == ["rung"]


async def test_a_timer_waits_for_a_conversion_that_is_too_slow(world: World) -> None:
    """[ACTOR-95], [ACTOR-85]."""

    def spin(stored: dict[str, Any]) -> None:
        """Interrupt the handler as the time limit's alarm would, since virtual time has no signals."""
        limits = [engine_of(each).time_limit for each in world.cluster.systems.values()]
        next(limit for limit in limits if limit._is_running).interrupted_at = "migrate"
        raise TimeLimitExceeded

    await world.start(program(old := version(a=1, notes=[])), accept_unreadable=True)
    await world.ask("it", do(lambda self, ctx: bool(ctx.send_after(100, note("rung")))))
    await world.deploy(program(version(spin, b=1, notes=[])))
    await asyncio.sleep(120)
    (waiting,) = (await world.operate("outbox"))["channels"]
    assert "must first be migrated from another version: TimeLimitExceeded" in waiting["problem"]
    await world.deploy(program(old))
    assert await world.ask("it", NOTES) == ["rung"]


async def test_a_query_goes_to_a_member_that_can_run_it(world: World) -> None:
    """[ACTOR-62], [ACTOR-83], REPLICA-11, CHANGES-2: A change feed's query is routed the same way, and
    leadership does not move.
    """
    await world.start(program(version(a=1), has_changes=True))
    for address in ("it/first", "it"):
        await world.ask(address, TOUCH)
    leader = await world.cluster.leader()
    await world.deploy(
        program(version(rename, b=0), has_changes=True), new := (await followers(world.cluster))[0]
    )
    await world.client.transfer_leadership(new)
    await world.ask("it", TOUCH)
    await world.client.transfer_leadership(leader)
    assert await world.ask("it", STATE) == {"b": 1}
    await world.ask("it/last", TOUCH)
    async with aclosing(world.client.changes("it", STATE)) as items:
        assert [await anext(items) for _ in range(4)] == [
            Changed("first", {"a": 1}, ""),
            Changed("", {"b": 1}, ""),
            Changed("last", {"a": 1}, ""),
            UpToDate(""),
        ]
    assert await world.cluster.leader() == leader


@pytest.mark.slow
async def test_retired_actors_are_deleted_when_no_member_has_their_class(world: World) -> None:
    """[ACTOR-62]."""
    await world.start(program(Scripted))
    await world.ask("it/a", do(lambda self, ctx: self.rows.update(a=ctx.send_every(500, NOTES))))
    it = await world.client.lookup("it/a")
    await world.deploy(program(None), "n1", "n2")
    await world.client.transfer_leadership("n1")
    await asyncio.sleep(5)
    assert await it.ask(read(lambda self, ctx: len(self.rows))) == 1
    await world.deploy(program(None), "n3")
    await asyncio.sleep(600)
    with pytest.raises(ActorNotFoundError, match="unknown actor type 'it'"):
        await it.ask(TOUCH)
    assert not any(stored(world.cluster.systems["n2"], bytes([space])) for space in b"artid")


@pytest.mark.parametrize(
    ("members", "text"),
    [
        ({"on_start": id}, "defines on_start"),
        ({"items": []}, "It.items is a class attribute"),
        ({"ITEMS": []}, "It.ITEMS is a class attribute.*__init__$"),
        ({"LIMITS": [1], "_It__RATES": [1], "sizes": (1,), "votes": {"yes": 0}}, "It.votes .* in capitals"),
        ({"_rows": ([0], [0])}, "It._rows is a class attribute"),
        ({"__init__": lambda self: setattr(self, "context", 1)}, "sets `context`"),
        ({"__init__": version(a=Table(enumerate([[0]] * 2))).__init__}, "a row of self.a hold the same list"),
        ({"__init__": version(**dict.fromkeys("ab", Table())).__init__}, "hold the same Table"),
        ({"migrate": rename}, "must be a static method"),
        ({"receive": rename}, "needs `async def receive"),
        ({"__init__": version(a=bytearray()).__init__}, "attribute 'a' of It cannot be saved"),
    ],
)
def test_replicate_rejects_an_invalid_actor_class(members: dict[str, object], text: str) -> None:
    """[ACTOR-43]."""
    with pytest.raises(TypeError, match=text):
        DistributedActorSystem("127.0.0.1", 0).replicate("it", type("It", (Scripted,), members))
