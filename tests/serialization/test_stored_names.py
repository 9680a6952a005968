"""Tests of `stored_as`, which lets a class rename its fields without changing the bytes that it stores."""

from dataclasses import dataclass, make_dataclass
from typing import Any, NamedTuple

import pydantic
import pytest

import casty
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.testing import Cluster
from casty.wire.member_schema import _shape_of
from tests.project.deploys.page import CODE


@dataclass(frozen=True)
class OldItem:
    qty: int
    memo: str = ""


@casty.stored_as(quantity="qty", comment="memo")
@dataclass(frozen=True, slots=True)
class Item:
    quantity: int
    comment: str = ""


@casty.stored_as(memo="qty", qty="memo")
class SwappedTuple(NamedTuple):
    memo: int
    qty: str = ""


@dataclass(frozen=True)
class InheritedItem(Item):
    pass


class OldModel(pydantic.BaseModel):
    qty: int
    memo: str = ""


@casty.stored_as(quantity="qty", comment="memo")
class Model(pydantic.BaseModel):
    quantity: int
    comment: str = ""


def codec_of(cls: type, mode: CodecMode = CodecMode.STATE) -> ValueCodec:
    registry = TypeRegistry(trusted_modules=[])
    registry.register(cls, "item")
    return ValueCodec(registry, mode)


@pytest.mark.parametrize("mode", CodecMode)
def test_a_renamed_record_has_the_encoding_of_the_old_one(mode: CodecMode) -> None:
    """[ACTOR-61] A class whose fields were renamed with `stored_as` writes and reads the old class's bytes.

    This includes defaults, unset fields and fields that violate their annotations.
    """
    mistyped: Any = "many"
    pairs: list[tuple[object, object]] = [
        (OldItem(1), Item(1)),
        (OldItem(1, "gift"), Item(1, "gift")),
        (OldItem(1), InheritedItem(1)),
        (OldItem(1), SwappedTuple(1)),
        (OldModel(qty=1), Model(quantity=1)),
    ]
    if mode is not CodecMode.COMMAND:  # which refuses such a field
        pairs.append((OldItem(mistyped), Item(mistyped)))
    for old, new in pairs:
        data = codec_of(type(old), mode).encode(old)
        codec = codec_of(type(new), mode)
        assert codec.encode(new) == data
        assert codec.decode(data) == new
        assert codec.encode(codec.decode(data)) == data


def test_a_renamed_record_has_the_schema_of_the_old_one() -> None:
    assert _shape_of(Item) == _shape_of(OldItem)


def test_migrate_uses_the_stored_names() -> None:
    @casty.stored_as(quantity="qty")
    @dataclass
    class Labelled:
        quantity: int
        label: str

        @staticmethod
        def migrate(stored: dict[str, Any]) -> dict[str, Any]:
            return {"qty": stored["qty"], "label": f"{stored['qty']} {stored['memo']}"}

    data = codec_of(OldItem).encode(OldItem(2, "pens"))
    assert codec_of(Labelled).decode(data) == Labelled(2, "2 pens")


def test_a_stored_field_with_the_new_name_is_not_mistaken_for_the_renamed_one() -> None:
    both = make_dataclass("Both", [("qty", int), ("quantity", int)])
    with pytest.raises(casty.SerializationError, match="the class has no field 'quantity'"):
        codec_of(Item).decode(codec_of(both).encode(both(1, 2)))


def test_the_refusal_recommends_the_decorator_that_the_guide_shows() -> None:
    old = make_dataclass("Old", [("qty", int)])
    data = codec_of(old).encode(old(3))
    with pytest.raises(casty.SerializationError, match=r'stored_as\(quantity="qty"\).*Otherwise.*`migrate'):
        codec_of(make_dataclass("New", [("quantity", int)])).decode(data)

    guide: dict[str, Any] = {"__name__": __name__}
    exec(CODE["rename"], guide)
    assert codec_of(guide["Item"]).decode(data) == guide["Item"](quantity=3)


@pytest.mark.parametrize(
    ("names", "cls", "text"),
    [
        ({"qty": "quantity"}, make_dataclass("Reversed", ["quantity"]), "has no such field"),
        ({"a": "b"}, make_dataclass("Taken", ["a", "b"]), "would both be stored as 'b'"),
        ({"a": "c", "b": "c"}, make_dataclass("Shared", ["a", "b"]), "would both be stored as 'c'"),
        ({"a": "b?"}, make_dataclass("Marked", ["a"]), "must be an identifier"),
        ({"a": "b"}, type("Plain", (), {}), "is not a dataclass"),
        ({"a": "b"}, make_dataclass("Error", ["a"], bases=(casty.ApplicationError,)), "error classes"),
    ],
)
def test_a_wrong_declaration_is_rejected(names: dict[str, str], cls: type, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        casty.stored_as(**names)(cls)


class OldCart(casty.ReplicatedActor[int]):
    def __init__(self) -> None:
        self.rows = casty.Table[int, Item]()
        self.last = Item(0)

    async def receive(self, msg: int, ctx: casty.ReplicatedContext[int]) -> None:
        ctx.reply((len(self.rows), self.last.quantity))
        self.rows[msg] = self.last = Item(msg)


@casty.stored_as(items="rows", latest="last")
class Cart(casty.ReplicatedActor[int]):
    def __init__(self) -> None:
        self.items = casty.Table[int, Item]()
        self.latest = Item(0)

    async def receive(self, msg: int, ctx: casty.ReplicatedContext[int]) -> None:
        assert not hasattr(self, "last")
        ctx.reply((len(self.items), self.latest.quantity))
        assert list(vars(self)) == ["items", "latest"]
        self.items[msg] = self.latest = Item(msg)


async def test_an_actor_with_renamed_attributes_can_be_deployed_and_rolled_back(cluster: Cluster) -> None:
    """[ACTOR-61] An actor keeps its attribute and table through a deploy that renames both with `stored_as`,
    and through the rollback.
    """
    versions: list[type[casty.ReplicatedActor[int]]] = [OldCart, Cart, OldCart]

    def setup(system: casty.DistributedActorSystem) -> None:
        system.replicate("cart", versions.pop(0))

    system = await cluster.start(1, setup)
    cart = system.ref("cart/1")
    assert await cart.ask(5) == (0, 0)
    await cluster.restart("n1")
    assert await cart.ask(6) == (1, 5)
    await cluster.restart("n1")
    assert await cart.ask(7) == (2, 6)


async def test_replicate_rejects_a_stored_name_for_an_unknown_attribute(cluster: Cluster) -> None:
    @casty.stored_as(lines="entries")
    class Misspelled(OldCart):
        pass

    system = await cluster.start(1)
    with pytest.raises(TypeError, match="stored_as names 'lines'"):
        system.replicate("cart", Misspelled)
