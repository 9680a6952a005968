"""Attributes are decoded on first use, without user code ever seeing a partial state."""

import asyncio
import copy
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest

from casty import ActorFailedError, Table, index
from casty.replicated.store import keys as store_keys
from casty.serialization.value_codec import ValueCodec
from tests.replicated.inside import calls_of, stored
from tests.replicated.scripts import ADD, COUNT, NOTES, Context, Do, Scripted, World, do, note, read, setup


class Mixin:
    pass


class Mixed(Mixin, Scripted):
    pass


class WithDefault(Scripted):
    notes: Any = None


class WithSlot(Scripted):
    __slots__ = ("value",)


class Answering(Scripted):
    def __getattr__(self, name: str) -> object:
        raise AttributeError(name)


def recreate_value(self: Scripted, ctx: Context) -> None:
    del self.value
    self.value = 5


@pytest.mark.extended
@pytest.mark.parametrize("kind", [Scripted, Mixed, WithDefault, WithSlot, Answering])
async def test_a_program_sees_all_attributes(world: World, kind: type[Scripted]) -> None:
    """[ACTOR-43]"""
    await world.start(lambda system: system.replicate("it", kind))
    await world.ask("it", note(1))
    await world.ask("it", do(lambda self, ctx: self.rows.update(a=1)))
    assert await world.ask("it", read(lambda self, ctx: self.rows and list(vars(self)))) == list(vars(kind()))
    assert await world.ask("it", read(lambda self, ctx: ("notes" in dir(self), hasattr(self, "x")))) == (1, 0)
    assert await world.ask("it", read(lambda self, ctx: copy.copy(self).notes is self.notes))
    await world.ask("it", do(recreate_value))
    await world.ask("it", do(lambda self, ctx: setattr(self, "rows", Table({"b": 2}))))
    await world.ask("it", do(lambda self, ctx: setattr(self, "rows", Table())))
    state = await world.ask("it", read(lambda self, ctx: (self.notes, self.value, len(self.rows))))
    assert state == ([1], 5, 0)


@pytest.mark.extended
async def test_an_unused_attribute_keeps_its_bytes(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-43]"""
    encoded = calls_of(monkeypatch, ValueCodec, "encode")
    await world.start()
    await world.ask("it", note(Decimal(1)))
    encoded.clear()
    await world.ask("it", ADD)
    assert encoded
    assert [Decimal(1)] not in [value for _, value, *_ in encoded]
    assert await world.ask("it", NOTES) == [Decimal(1)]


@pytest.mark.extended
async def test_changed_attribute_type_is_detected_even_if_the_attribute_is_unused(world: World) -> None:
    """[ACTOR-95]"""

    class Later(Scripted):
        def __init__(self) -> None:
            super().__init__()
            self.value = Do(0)

    await world.start()
    await world.ask("it", ADD)
    await world.deploy(lambda system: system.replicate("it", Later))
    for query in (NOTES, COUNT):
        with pytest.raises(ActorFailedError, match="UnreadableState"):
            await world.ask("it", query)


@dataclass
class Removed:
    number: int


@pytest.mark.extended
async def test_an_unreadable_attribute_fails_only_the_messages_that_use_it(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-43] Catching the error does not let the transaction commit."""

    def catch(self: Scripted, ctx: Context) -> None:
        self.value = 100
        with suppress(BaseException):
            self.notes.clear()

    await world.start()
    await world.ask("it", note(Removed(1)))
    with monkeypatch.context() as patch:
        patch.delitem(globals(), "Removed")
        await world.deploy(setup)
        assert await world.ask("it", ADD) == 1
        with pytest.raises(ActorFailedError, match="attribute 'notes'"):
            await world.ask("it", do(catch))
    await world.deploy(setup)
    assert await world.ask("it", COUNT) == 1
    assert await world.ask("it", read(lambda self, ctx: self.notes == [Removed(1)]))


@pytest.mark.extended
async def test_stored_record_does_not_depend_on_attribute_access_order(world: World) -> None:
    """REPLICA-6"""

    def use_backwards(self: Scripted, ctx: Context) -> list[str]:
        assert (len(self.rows), self.value, self.notes) == (0, 1, [])
        return list(vars(self))

    await world.start()
    await world.ask("it", ADD)
    leader = world.cluster.systems[await world.cluster.leader()]
    record = stored(leader, b"a")[b"ait"]
    _, notes = store_keys.split_record(record)
    shape, samples = notes[""]
    assert shape
    assert not samples
    assert await world.ask("it", do(use_backwards)) == ["notes", "value", "rows"]
    await world.ask("it", do(lambda self, ctx: (self.value, self.notes)))
    assert stored(leader, b"a")[b"ait"] == record


@pytest.mark.extended
async def test_a_dict_assigned_to_a_table_attribute_is_converted(world: World) -> None:
    """[ACTOR-95]"""
    await world.start()
    await world.ask("it", do(lambda self, ctx: setattr(self, "rows", {"a": 1})))
    assert await world.ask("it", read(lambda self, ctx: type(self.rows).__name__)) == "Table"


@pytest.mark.extended
async def test_an_index_sees_the_table_that_a_dict_has_become(world: World) -> None:
    """[ACTOR-95]"""

    class Indexed(Scripted):
        @index
        def by_first_key(self) -> list[tuple[int]]:
            return [(key,) for key, _ in self.rows.range()][:1]

    await world.start(lambda system: system.replicate("it", Indexed))
    await asyncio.sleep(1)
    await world.ask("it", do(lambda self, ctx: setattr(self, "rows", {9: "a", 1: "b"})))
    assert await world.ask("it", read(lambda self, ctx: ctx.index("it", Indexed.by_first_key).page(5))) == [
        (1, "")
    ]


def share_the_dict(self: Scripted, ctx: Context) -> None:
    self.rows = self.value = {}


def share_a_value(self: Scripted, ctx: Context) -> None:
    self.rows = {"a": self.notes}


def share_between_rows(self: Scripted, ctx: Context) -> None:
    self.rows = dict.fromkeys("ab", self.notes.copy())


def use_a_float_key(self: Scripted, ctx: Context) -> None:
    self.rows = {0.5: 1}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("assign", "error"),
    [
        (share_the_dict, "rows is a Table, and the dict .* another attribute shares it"),
        (share_a_value, "rows is a Table, and the dict .* another attribute shares it"),
        (share_between_rows, "a row of self.rows and a row of self.rows hold the same list"),
        (use_a_float_key, "rows is a Table, and the dict .* the type of a key or value does not fit"),
    ],
)
async def test_a_dict_that_cannot_become_a_table_fails_only_its_own_message(
    world: World, assign, error
) -> None:
    """[ACTOR-95]"""
    await world.start()
    await world.ask("it", do(lambda self, ctx: self.rows.update(kept=1)))
    with pytest.raises(ActorFailedError, match=error):
        await world.ask("it", do(assign))
    assert await world.ask("it", read(lambda self, ctx: dict(self.rows))) == {"kept": 1}


@pytest.mark.extended
async def test_getattr_of_a_mixin_still_handles_unknown_attributes(world: World) -> None:
    """[ACTOR-43]"""

    class Fallback:
        def __getattr__(self, name: str) -> str:
            if name == "color":
                return "red"
            raise AttributeError(name)

    class WithFallback(Scripted, Fallback):
        pass

    await world.start(lambda system: system.replicate("it", WithFallback))
    await world.ask("it", ADD)
    assert await world.ask("it", read(lambda self, ctx: (getattr(self, "color", ""), self.value))) == ("red", 1)
