"""A constructor judges new messages. It can neither refuse nor change what is stored or returned."""

from collections import Counter, deque
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from typing import NamedTuple
from uuid import uuid4

import pytest
from pydantic import BaseModel, Field, create_model, model_validator

from casty import Actor, SerializationError
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.testing import CopyingActorSystem

unchanging_modes = pytest.mark.parametrize("mode", [CodecMode.REPLY, CodecMode.COMMAND, CodecMode.STATE])


@dataclass
class Line:
    count: int
    notes: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Price:
    cents: int


class Note(BaseModel, extra="allow"):
    text: str


class Counts:
    """A mutable class that only its registered functions can encode."""

    def __init__(self, values):
        self.values = list(values)

    def __eq__(self, other):
        return self.values == other.values


def codec_with(cls, mode, **options):
    types = TypeRegistry()
    types.register(cls, "shop:Thing")
    types.register(Counts, encode=lambda counts: counts.values, decode=Counts)
    types.register(Line)
    return ValueCodec(types, mode, **options)


def thing(hook=None):
    return make_dataclass("Thing", ["content"], namespace={"__post_init__": hook} if hook else {})


CHANGES = {
    "list": ([2, 1], list.sort),
    "dict": ({"b": 1, "a": 2}, lambda items: items.update(b=items.pop("b"), c=3)),
    "set": ({"a", "b"}, set.clear),
    "deque": (deque([1, 2]), deque.rotate),
    "counter": (Counter("aab"), lambda counts: counts.update("c")),
    "list in a tuple": (([1], 2), lambda pair: pair[0].clear()),
    "list in a frozendict": (frozendict(a=[1]), lambda items: items["a"].clear()),
    "field of a record": ([Line(1), None, Line(2)], lambda lines: setattr(lines[2], "count", 0)),
    "list in a record": ([Line(at) for at in range(8)], lambda lines: lines[7].notes.append("seen")),
    "frozen record": (Price(1), lambda price: object.__setattr__(price, "cents", 0)),
    "field of a model": (Note(text="a"), lambda note: setattr(note, "text", "b")),
    "extra value of a model": (Note(text="a", tags=[1]), lambda note: note.tags.clear()),
    "registered class": ([Counts([1])], lambda items: items[0].values.clear()),
}


@unchanging_modes
@pytest.mark.parametrize(("content", "change"), CHANGES.values(), ids=CHANGES)
def test_what_a_new_hook_changes_in_place_is_undone(mode, content, change):
    old, new = thing(), thing(lambda self: change(self.content))
    data = codec_with(old, mode).encode(old(content))
    arrived = codec_with(new, mode).decode(data).content
    assert arrived == content
    if isinstance(content, dict):
        assert list(arrived) == list(content)


def test_a_hook_gets_the_records_of_a_reply_without_copies():
    seen = []
    cls = thing(lambda self: seen.extend(self.content))
    codec = codec_with(cls, CodecMode.REPLY)
    data = codec.encode(cls([Line(1, ["a"])]))
    seen.clear()
    [line] = codec.decode(data).content
    assert [id(each) for each in seen] == [id(line)]


def test_a_result_of_migrate_may_contain_itself():
    def migrate(stored):
        loop = []
        loop.append(loop)
        return {"content": loop}

    old = make_dataclass("Thing", [])
    namespace = {"__post_init__": lambda self: None, "migrate": staticmethod(migrate)}
    new = make_dataclass("Thing", ["content"], namespace=namespace)
    arrived = codec_with(new, CodecMode.REPLY).decode(codec_with(old, CodecMode.REPLY).encode(old()))
    assert arrived.content[0] is arrived.content


def test_a_replicated_actor_runs_the_hook_of_a_new_message_once():
    calls = []

    def hook(self):
        calls.append(self.content)
        if self.content < 0:
            raise ValueError("the content is negative")

    old = thing()
    sender, member = codec_with(old, CodecMode.STATE), codec_with(thing(hook), CodecMode.STATE)
    assert member.decode_limited(sender.encode(old(1))).content == 1
    with pytest.raises(SerializationError, match="the content is negative"):
        member.decode_limited(sender.encode(old(-1)))
    assert calls == [1, -1]
    assert member.decode(sender.encode(old(-1))).content == -1


def test_a_named_tuples_constructor_judges_only_a_new_message():
    class Pair(NamedTuple):
        left: int

    class Positive(Pair):
        def __new__(cls, left):
            if left < 0:
                raise ValueError("left is negative")
            return super().__new__(cls, left)

    data = codec_with(Pair, CodecMode.STATE).encode(Pair(-1))
    assert codec_with(Positive, CodecMode.STATE).decode(data) == (-1,)
    with pytest.raises(SerializationError, match="left is negative"):
        codec_with(Positive, CodecMode.STATE).decode_live(data)


@dataclass
class Short:
    text: str

    def __post_init__(self):
        if len(self.text) > 2:
            raise ValueError("the text is too long")


async def test_a_copying_system_judges_messages_but_not_replies():
    old = Short("")
    old.text = "long"

    class Archive(Actor[object]):
        async def receive(self, msg, ctx):
            ctx.reply(old)

    async with CopyingActorSystem() as system:
        archive = await system.spawn(Archive)
        assert await archive.ask("get") == old
        with pytest.raises(SerializationError, match="too long"):
            await archive.ask(old)


def test_only_the_reply_of_a_non_member_is_judged():
    def refuse(self):
        raise ValueError("no longer allowed")

    old = thing()
    data = codec_with(old, CodecMode.MESSAGE).encode(old(1))
    types = TypeRegistry()
    types.register(thing(refuse), "shop:Thing")
    assert ValueCodec(types).decode_reply(data).content == 1
    with pytest.raises(SerializationError, match="no longer allowed"):
        ValueCodec(types, is_limited=True).decode_reply(data)


def test_a_field_that_pydantic_has_converted_does_not_expose_a_reply_to_new_rules():
    old = create_model("Thing", count=(int, None), text=str)
    new = create_model("Thing", count=(int, None), text=(str, Field(max_length=2)))
    data = codec_with(old, CodecMode.REPLY).encode(old(text="long"))
    assert vars(codec_with(new, CodecMode.REPLY).decode(data)) == {"count": None, "text": "long"}


@dataclass(frozen=True)
class Style:
    bold: bool = False
    line: Price | None = None


@dataclass(frozen=True)
class Theme:
    style: Style = field(default_factory=Style)


class Preferences(BaseModel):
    languages: list[str] = Field(default_factory=lambda: ["en"])


@dataclass(frozen=True)
class Ticket:
    id: object = field(default_factory=uuid4)


@dataclass
class Stamped:
    day: date | None = None

    def __post_init__(self):
        self.day = date.today()


class StampedModel(BaseModel):
    day: date | None = None

    @model_validator(mode="after")
    def stamp(self):
        self.day = date.today()
        return self


def with_new_field(factory, mode):
    old = make_dataclass("Thing", [])
    new = make_dataclass("Thing", [("added", object, field(default_factory=factory))])
    return codec_with(new, mode).decode(codec_with(old, mode).encode([old(), old()]))


@pytest.mark.parametrize("mode", [CodecMode.COMMAND, CodecMode.STATE])
@pytest.mark.parametrize("factory", [Style, Theme, Preferences, frozendict, list[int], lambda: {"a": [1]}])
def test_a_constant_factory_fills_in_a_new_field(mode, factory):
    """[COMMIT-6] Each record gets its own default."""
    first, second = with_new_field(factory, mode)
    assert first.added == second.added == factory()
    assert first.added is not second.added or factory is frozendict


@pytest.mark.parametrize("mode", [CodecMode.COMMAND, CodecMode.STATE])
@pytest.mark.parametrize("factory", [Ticket, Stamped, StampedModel, date.today, lambda: date.today()])
def test_a_factory_that_may_vary_is_refused(mode, factory):
    """[COMMIT-6] Two calls on one day would agree, but members that replay the log on different days not."""
    with pytest.raises(SerializationError, match="'added' may differ each time"):
        with_new_field(factory, mode)


@pytest.mark.parametrize("count", [1, 6])
def test_a_value_that_cannot_be_compared_with_its_default_is_sent(count):
    class Array:
        """Like a numpy array, whose `==` has no truth value."""

        def __eq__(self, other):
            raise ValueError("the truth value is ambiguous")

    cls = make_dataclass("Thing", [("style", Style, field(default_factory=Style))])
    types = TypeRegistry()
    types.register(cls, "shop:Thing")
    types.register(Array, "shop:Array", encode=lambda array: 0, decode=lambda value: Array())
    codec = ValueCodec(types)
    assert isinstance(codec.decode(codec.encode([cls(Style(Array()))] * count))[0].style.bold, Array)


@unchanging_modes
@pytest.mark.parametrize("is_field", [False, True])
def test_a_default_never_stands_in_for_what_a_refusing_constructor_computes(mode, is_field):
    def hook(self):
        if len(self.content) > self.LIMIT:
            raise ValueError("too many prices")
        self.total = sum(self.content)

    fields = ["content", *([("total", int, field(init=False, default=0))] if is_field else [])]
    namespace = {"__post_init__": hook, "LIMIT": 2} | ({} if is_field else {"total": 0})
    old, new = thing(), make_dataclass("Thing", fields, namespace=namespace)
    writer, reader = codec_with(old, mode), codec_with(new, mode)
    assert reader.decode(writer.encode(old([10, 10]))).total == 20
    with pytest.raises(SerializationError, match=r"too many prices.*'total'.*cached_property"):
        reader.decode(writer.encode(old([10, 10, 10])))


@pytest.mark.parametrize("count", [2, 8])
@pytest.mark.parametrize(("factory", "copy"), [(list, lambda shared: shared), (lambda: {"a": []}, dict)])
def test_a_version_without_a_field_skips_a_default_that_the_records_of_a_snapshot_share(count, factory, copy):
    new, shared = (
        make_dataclass("Thing", ["content", ("tags", object, field(default_factory=factory))]),
        factory(),
    )
    records = [*(new(1, copy(shared)) for _ in range(count)), new(2)]
    data = codec_with(new, CodecMode.STATE, is_graph=True).encode(records)
    found = codec_with(thing(), CodecMode.STATE, is_graph=True).decode_sharing(data, {})
    assert [each.content for each in found] == [1] * count + [2]


@pytest.mark.parametrize("count", [1, 8])
def test_a_member_cannot_skip_a_field_of_a_command_that_migrate_would_set_differently(count):
    """[COMMIT-8]"""

    def migrate(stored):
        return {"currency": "EUR"} | stored

    fields = ["content", ("currency", str, "USD"), ("note", str, "")]
    new = make_dataclass("Thing", fields, namespace={"migrate": staticmethod(migrate)})
    data = codec_with(new, CodecMode.COMMAND).encode([new(at) for at in range(count)])
    with pytest.raises(SerializationError, match="no field 'currency'"):
        codec_with(thing(), CodecMode.COMMAND).decode(data)
    without_note = codec_with(make_dataclass("Thing", fields[:2]), CodecMode.COMMAND)
    assert [each.currency for each in without_note.decode(data)] == ["USD"] * count
