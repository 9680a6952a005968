"""An ill-typed command is refused in its caller, and one that a changed class no longer fits halts the log."""

import enum
import functools
from collections.abc import MutableSequence, Sequence
from dataclasses import dataclass, field, make_dataclass
from typing import Any, Literal, NamedTuple, Unpack

import pydantic
import pytest

from casty import MessageTooLargeError, SerializationError, StorageError, stored_as
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from tests.cluster.harness import BOUND, Recorder, cluster, leader_of, node, others, until


class Color(enum.StrEnum):
    RED = "red"


@dataclass
class Item:
    price: int


@dataclass
class Order:
    items: list[Item]
    extra: Any = None


class Point(NamedTuple):
    x: float


@dataclass(frozen=True, eq=False)
class Unset:
    pass


UNSET = Unset()


@dataclass
class Patch:
    limit: int = UNSET


@stored_as(owner="user")
@dataclass
class Sloppy:
    owner: str = None
    tags: list[str] = ()
    later: int = field(init=False, default=None)


@dataclass
class Parsed:
    amount: int

    def __post_init__(self):
        self.amount = int(self.amount)


class Paint(pydantic.BaseModel, use_enum_values=True):
    color: Color
    coats: int = 1


def holder(hint, *default):
    return make_dataclass("Holder", [("value", hint, *default)])


def codec_of(cls):
    types = TypeRegistry()
    types.register(cls, "holder")
    types.register(Order)
    return ValueCodec(types, CodecMode.COMMAND)


ILL_TYPED = {
    "a field": (Item("3"), "Item.price is declared as int, which the str"),
    "an item of a list": (Order([3]), r"Order.items is declared as list\[.*Item\]"),
    "a tuple for a list": (Order(()), "which the tuple"),
    "a nested record": (Order([Item(1), Item(None)]), r"Order.items\[1\]: Item.price"),
    "one of many records": (Order([*map(Item, range(20)), Item("x")]), r"Order.items\[20\]: Item.price"),
    "a record in a field of any type": (Order([], {"a": (Item(1.5),)}), "Item.price"),
    "a record in a key": ({Point("x"): 1}, "Point.x"),
    "a value that is not the default": (Sloppy(tags=("a",)), "Sloppy.tags"),
    "a model that skipped validation": (Paint.model_construct(color="red", coats="2"), "wrong type"),
}


@pytest.mark.parametrize("forward", [False, True])
async def test_a_field_of_the_wrong_type_is_refused_and_nothing_is_appended(forward):
    """[VALUE-12]"""
    async with cluster(2) as nodes:
        machine = Recorder(*nodes)
        for each in nodes:
            each.register_type(Order)
        leader = await leader_of(nodes)
        caller = others(nodes, leader)[0] if forward else leader
        before = leader.commit_index
        for command, text in ILL_TYPED.values():
            with pytest.raises(SerializationError, match=text):
                await caller.append_command(command, forward=forward)
        assert await caller.append_command(Item(3), forward=forward)
        assert leader.commit_index == before + 1
        await until(lambda: machine.commands == [Item(3)] * 2)


async def test_a_command_that_the_callback_does_not_take_is_refused_every_time():
    def apply(command: Item | Order): ...

    async with cluster(1) as (alone,):
        alone.set_apply_callback(apply)
        for _ in range(2):
            assert await alone.append_command(Item(1))
            with pytest.raises(SerializationError, match=r"takes Item \| Order, not dict"):
                await alone.append_command({"price": 1})


async def test_the_leader_checks_a_forwarded_command_against_its_own_annotations():
    def takes_item(command: Item): ...

    async with cluster(2) as nodes:
        leader = await leader_of(nodes)
        [follower] = others(nodes, leader)
        leader.set_apply_callback(takes_item)
        follower.set_apply_callback(lambda command: None)
        here, there = holder(str), holder(int)
        follower.register_type(here, "holder")
        leader.register_type(there, "holder")
        assert await follower.append_command(Item(1), forward=True)
        before = leader.commit_index
        with pytest.raises(SerializationError, match="takes Item, not str"):
            await follower.append_command("text", forward=True)
        with pytest.raises(SerializationError, match=r"Holder\.value is declared as int"):
            await follower.append_command(here("1"), forward=True)
        assert leader.commit_index == before


def takes_buffer(command: bytearray): ...
def takes_state(state: dict, command: Item): ...
def takes_strings(command: dict[str, str]): ...


def parsing(function):
    @functools.wraps(function)
    def wrapper(command):
        return function(Item(**command))

    return wrapper


@parsing
def takes_parsed(command: Item): ...


@pytest.mark.parametrize(
    ("callback", "command"),
    [
        (takes_buffer, bytearray(b"a")),
        (functools.partial(takes_state, {}), Item(1)),
        (takes_parsed, {"price": 1}),
        (takes_strings, {"price": "1"}),
        ([].append, 1),
    ],
    ids=["buffer", "partial", "decorated", "generic", "built-in"],
)
async def test_a_callback_gets_the_commands_that_its_annotation_allows(callback, command):
    async with cluster(1) as (alone,):
        alone.set_apply_callback(callback)
        alone.register_type(Item)
        assert await alone.append_command(command)
        assert await alone.append_command(command)


WELL_TYPED = [
    (float, 1),
    (str, Color.RED),
    (Literal["a"], "a"),
    (tuple[str, *tuple[int, ...]], ("a", 1, 2)),
    (tuple[str, Unpack[tuple[int, ...]]], ("a",)),  # noqa: UP044 (this spelling gives another object)
    (bytes, bytearray(b"a")),
    (list[bytes], [memoryview(b"a")]),
    (Sequence[int], bytearray(b"a")),
    (Parsed, Parsed("12")),
    (Sloppy, Sloppy()),
    (list[Sloppy], [Sloppy("ann"), *[Sloppy()] * 20]),
    (Paint, Paint(color=Color.RED)),
    (list[Paint], [Paint(color=Color.RED)] * 20),
]


@pytest.mark.parametrize(("hint", "value"), WELL_TYPED, ids=range(len(WELL_TYPED)))
def test_every_member_accepts_a_well_typed_field(hint, value):
    cls = holder(hint)
    data = codec_of(cls).encode(cls(value))
    member = codec_of(cls)
    assert member.encode(member.decode_checked(data)) == data
    assert member.encode(member.decode(data)) == data  # as the leader does with a forwarded command


@pytest.mark.parametrize("hint", [MutableSequence[int], Sequence[str]])
def test_a_buffer_is_refused_if_the_bytes_that_arrive_would_not_fit(hint):
    cls = holder(hint)
    with pytest.raises(SerializationError, match="which the bytearray"):
        codec_of(cls).encode(cls(bytearray(b"a")))


@pytest.mark.parametrize("count", [1, 10])
def test_checking_a_value_with_shared_parts_takes_no_longer_than_refusing_its_size(count):
    cls = holder(list[list[list[list[list[int]]]]])
    types = TypeRegistry()
    types.register(cls, "holder")
    huge = [[[[[1] * 1000] * 1000] * 1000] * 1000] * 1000
    with pytest.raises(MessageTooLargeError):
        ValueCodec(types, CodecMode.COMMAND, max_bytes=100_000).encode([cls(huge)] * count)


CHANGES = {
    "str to tuple": (holder(str), "de", holder(tuple[str, ...])),
    "str to enum": (holder(str), "red", holder(Color)),
    "at the old default": (holder(str, "de"), "de", holder(tuple[str, ...], ())),
    "items": (holder(list[str]), ["1"], holder(list[int])),
    "no longer optional": (holder(int | None), None, holder(int, None)),
    "to a model with a validator": (
        holder(str),
        "red",
        pydantic.create_model("Holder", __config__={"use_enum_values": True}, value=(Color, ...)),
    ),
}


@pytest.mark.parametrize(("old", "value", "new"), CHANGES.values(), ids=CHANGES)
def test_a_changed_type_is_an_error_only_for_the_decoder_of_strict_commands(old, value, new):
    data = codec_of(old).encode(old(value))
    with pytest.raises(SerializationError, match="in 'value' does not match the field's current type"):
        codec_of(new).decode_checked(data)
    assert codec_of(new).decode(data).value == value


def test_the_leader_accepts_its_copy_of_a_sentinel_that_is_a_default():
    codec = codec_of(Patch)
    forwarded = codec.decode(codec.encode(Patch()))
    assert isinstance(codec.decode_checked(codec.encode(forwarded)).limit, Unset)


def test_a_default_that_violated_its_annotation_stays_readable_after_it_is_corrected():
    old = holder(str, None)
    assert codec_of(holder(str, "")).decode_checked(codec_of(old).encode(old())).value is None


@pytest.mark.extended
async def test_a_replay_halts_at_a_command_that_its_class_no_longer_fits(tmp_path):
    """[VALUE-12] The callback never sees the string as a tuple, and the old class heals the member."""
    old, new = holder(str), holder(tuple[str, ...])

    def member(cls):
        system = node(size=1, node_id="n1", persistence_dir=tmp_path)
        system.register_type(cls, "holder")
        return system, Recorder(system)

    system, _ = member(old)
    async with system:
        await system.wait_ready(BOUND)
        assert await system.append_command("before")
        assert await system.append_command(old("de"))
    system, machine = member(new)
    async with system:
        with pytest.raises(StorageError, match="the str in 'value' does not match the field's current type"):
            await system.wait_ready(BOUND)
        assert machine.commands == ["before"]
    system, machine = member(old)
    async with system:
        await system.wait_ready(BOUND)
        assert machine.commands == ["before", old("de")]
