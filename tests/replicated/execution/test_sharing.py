"""An object that a replicated actor's state holds twice stays one object, or the message is refused."""

import asyncio
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import PurePosixPath

import pytest

from casty import ActorFailedError, ApplicationError, Table
from tests.replicated.inside import stored
from tests.replicated.scripts import Scripted, do, read

pytestmark = pytest.mark.extended


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)


@dataclass
class KanbanBoard:
    carts: list[Cart]

    def __post_init__(self):
        self.columns = [[], []]
        self.first_carts = self.carts[:1]


class Copier:
    def __init__(self, items):
        self.items = list(items)


def program(migrate=None, **attributes):
    """Return a setup function that replicates, as "it", an actor whose constructor sets `attributes`."""
    members = {"__init__": lambda self: vars(self).update(attributes)}
    if migrate:
        members["migrate"] = staticmethod(migrate)
    kind = type("It", (Scripted,), members)

    def setup(system):
        system.register_type(Cart)
        system.register_type(KanbanBoard)
        system.register_type(Copier, encode=lambda copier: copier.items, decode=Copier)
        system.register_type(PurePosixPath, encode=str, decode=PurePosixPath)
        system.replicate("it", kind)

    return setup


SHOP = program(carts={}, current=None, spare=[], other=[], rows=Table())


async def records(world):
    """Return the stored records of all actors, which include their revisions."""
    return stored(world.cluster.systems[await world.cluster.leader()], b"a")


def open_cart(self, ctx):
    self.current = self.carts["ann"] = Cart()


ADD_TEA = do(lambda self, ctx: self.current.items.append("tea"))
ANNS_ITEMS = read(lambda self, ctx: self.carts["ann"].items)


async def test_a_change_reaches_an_attribute_that_the_message_does_not_use(world):
    """[ACTOR-41] That holds after a restart too, and when the message then drops the object."""

    def add_and_close(self, ctx):
        self.current.items.append("milk")
        self.current = None

    await world.start(SHOP)
    await world.ask("it", do(open_cart))
    await world.ask("it", ADD_TEA)
    await world.deploy(SHOP)
    await world.ask("it", do(add_and_close))
    assert await world.ask("it", ANNS_ITEMS) == ["tea", "milk"]


async def test_objects_that_were_shared_in_different_messages_stay_apart(world):
    """[ACTOR-41]"""
    await world.start(SHOP)
    await world.ask("it", do(open_cart))
    await world.ask("it", do(lambda self, ctx: self.spare.extend([Cart(["jam"])] * 10)))
    await world.ask("it", do(lambda self, ctx: self.spare[3].items.append("ham")))
    await world.ask("it", ADD_TEA)
    assert await world.ask("it", read(lambda self, ctx: self.spare)) == [Cart(["jam", "ham"])] * 10
    assert await world.ask("it", ANNS_ITEMS) == ["tea"]


async def test_a_field_at_its_default_can_be_shared(world):
    """[ACTOR-41]"""
    await world.start(SHOP)
    await world.ask("it", do(lambda self, ctx: self.carts.update(ann=Cart(self.spare))))
    await world.ask("it", do(lambda self, ctx: self.spare.append("tea")))
    assert await world.ask("it", ANNS_ITEMS) == ["tea"]


async def test_the_constructor_can_share_an_object_but_actors_do_not(world):
    """[ACTOR-41]"""
    cart = Cart()
    await world.start(program(carts={"ann": cart}, current=cart))
    for address in ("it/1", "it/1", "it/2"):
        await world.ask(address, ADD_TEA)
    assert await world.ask("it/1", ANNS_ITEMS) == ["tea", "tea"]
    assert await world.ask("it/2", ANNS_ITEMS) == ["tea"]


async def test_an_unchanged_state_is_not_rewritten(world):
    """[ACTOR-41] The order in which a message uses the attributes does not matter."""
    await world.start(SHOP)
    await world.ask("it", do(lambda self, ctx: setattr(self, "other", self.spare)))
    await world.ask("it", do(open_cart))
    before = await records(world)
    for names in (["current"], ["other", "carts"], ["carts", "spare", "current"]):
        await world.ask("it", do(lambda self, ctx, names=names: [bool(getattr(self, name)) for name in names]))
        assert await records(world) == before


async def test_replacing_one_holder_leaves_the_other_with_the_object(world):
    """[ACTOR-41]"""
    await world.start(SHOP)
    await world.ask("it", do(open_cart))
    await world.ask("it", do(lambda self, ctx: setattr(self, "current", Cart())))
    await world.ask("it", ADD_TEA)
    before = await records(world)
    assert await world.ask("it", do(lambda self, ctx: self.carts["ann"].items)) == []
    assert await records(world) == before


async def test_a_row_can_share_an_object_with_itself(world):
    """[ACTOR-41]"""
    await world.start(SHOP)
    await world.ask("it", do(lambda self, ctx: self.rows.update(a=[[]] * 2, b=[[]] * 2)))
    await world.ask("it", do(lambda self, ctx: self.rows["a"][0].append(len(self.rows["b"]))))
    assert await world.ask("it", read(lambda self, ctx: dict(self.rows))) == {"a": [[2], [2]], "b": [[], []]}


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (
            lambda self, ctx: self.rows.update(a=(self.spare,)),
            "self.spare and a row of self.rows hold the same",
        ),
        (
            lambda self, ctx: self.rows.update(dict.fromkeys("ab", Cart())),
            "separately; store a copy made with copy.deepcopy",
        ),
        (lambda self, ctx: setattr(self, "other", self.rows), "hold the same Table"),
    ],
)
async def test_what_cannot_stay_shared_is_refused(world, change, text):
    """[ACTOR-41]"""
    await world.start(SHOP)
    await world.ask("it", do(open_cart))
    before = await records(world)
    with pytest.raises(ActorFailedError, match=text):
        await world.ask("it", do(change))
    assert await records(world) == before
    assert await world.ask("it", read(lambda self, ctx: len(self.rows))) == 0


async def test_sharing_with_a_registered_class_that_copies_its_content_is_refused(world):
    """[ACTOR-41]"""

    def share(self, ctx):
        self.current = Copier(["tea"])
        self.spare = self.current.items

    await world.start(SHOP)
    with pytest.raises(ActorFailedError, match=r"self\.current and self\.spare would be loaded as two"):
        await world.ask("it", do(share))


async def test_rows_and_attributes_can_hold_the_same_immutable_value(world):
    """[ACTOR-41]"""

    def share(self, ctx):
        self.current = self.rows["a"] = self.rows["b"] = (PurePosixPath("a"), frozenset({1}))

    await world.start(SHOP)
    await world.ask("it", do(share))
    assert await world.ask("it", read(lambda self, ctx: self.current == self.rows["b"]))


async def test_migrate_keeps_and_creates_shared_objects(world):
    """[ACTOR-41], [ACTOR-61]"""

    def migrate(old):
        return {"carts": old["carts"], "open": old["current"], "items": old["current"].items}

    await world.start(program(carts={}, current=None))
    await world.ask("it", do(open_cart))
    await world.deploy(program(migrate, carts={}, open=None, items=[]))
    await world.ask("it", do(lambda self, ctx: self.open.items.append("tea")))
    await world.ask("it", do(lambda self, ctx: self.items.append("milk")))
    assert await world.ask("it", ANNS_ITEMS) == ["tea", "milk"]


async def test_migrating_all_actors_keeps_shared_objects(world):
    """[ACTOR-41] This is the request that `casty actors migrate` sends."""

    def migrate(old):
        return {"carts": old["carts"], "current": old["open"]}

    await world.start(program(carts={}, open=None))
    await world.ask("it", do(lambda self, ctx: setattr(self, "open", self.carts.setdefault("ann", Cart()))))
    await world.deploy(program(migrate, carts={}, current=None))
    await asyncio.sleep(10)  # the members first learn that they all run one version
    assert "refusal" not in await world.operate("migrate", name="it", begin=True)
    await asyncio.sleep(10)
    progress = await world.operate("migrate", name="it", begin=False)
    assert (progress["done"], progress["skipped"]) == (1, 0), progress
    await world.deploy(program(carts={}, current=None))
    await world.ask("it", ADD_TEA)
    assert await world.ask("it", ANNS_ITEMS) == ["tea"]


async def test_a_failed_ask_undoes_its_change_to_a_shared_object(world):
    """[ACTOR-41] The changes of the transaction's other asks remain."""

    def add_and_reject(self, ctx):
        self.current.items.append("milk")
        raise ApplicationError("sold out")

    async def shop(self, ctx):
        await ctx.ref("it/1").ask(do(open_cart))
        await ctx.ref("it/1").ask(ADD_TEA)
        with suppress(ApplicationError):
            await ctx.ref("it/1").ask(do(add_and_reject))
        await ctx.ref("it/1").ask(ADD_TEA)

    await world.start(SHOP)
    await world.ask("it/2", do(shop))
    assert await world.ask("it/1", ANNS_ITEMS) == ["tea", "tea"]


async def test_an_attribute_that_a_version_lacks_shares_its_object_again_afterwards(world):
    """[ACTOR-41], [ACTOR-61]"""

    def change(self, ctx):
        self.carts["ann"].items.append("milk")
        self.all = [[]] * 2

    await world.start(both := program(all=[], current=None, carts={}))
    await world.ask("it", do(open_cart))
    await world.deploy(program(all=[], carts={}))
    await world.ask("it", do(change))
    await world.deploy(both)
    await world.ask("it", ADD_TEA)
    assert await world.ask("it", ANNS_ITEMS) == ["milk", "tea"]
    assert await world.ask("it", read(lambda self, ctx: self.all)) == [[], []]


async def test_a_new_version_that_would_split_an_object_needs_migrate(world):
    """[ACTOR-95]"""
    notes = []
    await world.start(program(carts={}, current=None, a=notes, b=notes), accept_unreadable=True)
    await world.ask("it", do(open_cart))
    for attributes, text in (
        ({"carts": Table()}, "converting it would split an object"),
        ({"a": deque()}, "converting it would split an object"),
        ({"a": notes, "c": notes}, "'c' shares an object with a stored attribute"),
    ):
        await world.deploy(program(**{"carts": {}, "current": None, "a": [], "b": []} | attributes))
        with pytest.raises(ActorFailedError, match=text):
            await world.ask("it", ADD_TEA)


def hold_column(self, board):
    self.current, self.other = board, board.columns[0]


def hold_column_in_a_row(self, board):
    self.rows["a"] = board, board.columns[0]


def give_column_to_another_board(self, board):
    self.current, self.other = board, KanbanBoard([])
    self.other.columns[0] = board.columns[0]


@pytest.mark.parametrize("change", [hold_column, hold_column_in_a_row, give_column_to_another_board])
async def test_an_object_that_a_constructor_builds_cannot_have_a_second_holder(world, change):
    """[ACTOR-41]"""
    await world.start(SHOP)
    with pytest.raises(ActorFailedError, match=r"a list in KanbanBoard\.columns is also held elsewhere"):
        await world.ask("it", do(lambda self, ctx: change(self, KanbanBoard([]))))


async def test_a_record_with_recomputed_attributes_and_the_objects_in_its_fields_can_be_shared(world):
    """[ACTOR-41]"""

    def share(self, ctx):
        self.current = Cart()
        self.spare = self.other = KanbanBoard([self.current])

    await world.start(SHOP)
    await world.ask("it", do(share))
    await world.ask("it", ADD_TEA)
    assert await world.ask("it", read(lambda self, ctx: self.other.first_carts[0].items)) == ["tea"]
