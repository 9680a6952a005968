"""Every member decodes a command to the same value, also after a restart (COMMIT-6)."""

import enum
import sys
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any, ClassVar

import msgpack
import pytest

from casty import ActorFailedError, DistributedActorSystem, Job, ReplicatedActor, ReplicatedContext
from casty.base import _protocol as p
from casty.errors import SerializationError
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.serialization.views import ActorTypes
from casty.testing import Cluster
from tests.wire.nodes import value_codec


def apply(command: object) -> None:
    """Do nothing. This stands in for a member's apply callback."""


def member(*hints: object) -> tuple[TypeRegistry, ValueCodec]:
    """Return the type registry and command codec of a member that accepts commands of the types `hints`."""
    registry = TypeRegistry()
    registry.admit_commands(apply, *hints)
    return registry, ValueCodec(ActorTypes(registry), CodecMode.COMMAND)


class Clock:
    now: ClassVar[int] = 0


@pytest.fixture(autouse=True)
def clock() -> None:
    Clock.now = 0


@dataclass
class Offer:
    """A command whose constructor validates its input against the current time."""

    until: int
    tags: list[str] = field(default_factory=list[str])
    note: str = "none"

    def __post_init__(self) -> None:
        if self.until < Clock.now:
            raise ValueError("the offer has expired")


@dataclass(frozen=True, slots=True)
class FrozenOffer:
    until: int

    def __post_init__(self) -> None:
        if self.until < Clock.now:
            raise SystemExit


@dataclass
class Stamped:
    """A command whose constructor overwrites a field with the current day."""

    text: str
    day: int = 0

    def __post_init__(self) -> None:
        self.day = Clock.now
        self.length = len(self.text)


@pytest.mark.parametrize("offer", [Offer(5, ["a"]), FrozenOffer(5), [{"a": (Offer(7),)}]])
def test_logged_command_decodes_even_if_its_constructor_now_raises(offer: object) -> None:
    """[COMMIT-6] A command that was valid when it was logged still decodes at replay, although its
    constructor now rejects it.
    """
    _, codec = member()
    data = codec.encode(offer)
    Clock.now = 10
    assert codec.decode(data) == offer
    with pytest.raises(SerializationError, match="could not be created"):
        value_codec(TypeRegistry(("tests",))).decode(data)  # Ordinary messages are still validated.


def test_logged_command_gets_defaults_even_if_its_constructor_raises() -> None:
    """[COMMIT-6] Fields that a logged command lacks get their constant defaults, even if its constructor now
    rejects it.
    """
    _, codec = member()
    body = msgpack.packb([f"{__name__}:Offer", {"until": 5}])
    Clock.now = 10
    again: Any = codec.decode(msgpack.packb(msgpack.ExtType(p.EXT_DATACLASS, body)))
    assert (again.until, again.tags, again.note) == (5, [], "none")


def test_decoded_command_keeps_its_logged_field_values() -> None:
    """[COMMIT-6] Decoded fields keep their logged values, whatever the constructor would compute now."""
    _, codec = member()
    data = codec.encode(Stamped("a"))
    Clock.now = 3
    again: Any = codec.decode(data)
    assert (again.day, again.length) == (0, 1)


@dataclass
class Base:
    a: int


@dataclass(init=False)
class Heir(Base):
    """A dataclass that inherits its constructor, which does not accept the field `b`."""

    b: int = 0


def test_encoding_fails_if_an_inherited_constructor_rejects_a_field() -> None:
    """[VALUE-8] The sender refuses a dataclass whose inherited constructor does not accept all of its
    fields.
    """
    for codec in (value_codec(), member()[1]):
        with pytest.raises(SerializationError, match="unexpected keyword argument 'b'"):
            codec.encode(Heir(1))


def test_encoding_fails_if_a_constructor_defined_by_exec_changes_a_field(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """[VALUE-8] A handwritten constructor compiled from a string is not mistaken for one that `dataclass`
    generated.
    """
    module = ModuleType("written")
    monkeypatch.setitem(sys.modules, "written", module)
    source = """if True:
        from dataclasses import dataclass
        @dataclass
        class Own:
            a: int
            def __init__(self, a=0):
                self.a = a + 1
    """
    exec(compile(source, "<string>", "exec"), vars(module))
    with pytest.raises(SerializationError, match="would change in transit: decoding produces"):
        value_codec().encode(module.Own(1))


class Priced(enum.Enum):
    """An enum whose `value` property differs from the value by which members are looked up."""

    TEA = 1
    COFFEE = 2

    @property
    def value(self) -> int:
        return 2


def test_enum_that_overrides_value_round_trips() -> None:
    """VALUE-1."""
    codec = value_codec()
    assert [codec.decode(codec.encode(each)) for each in Priced] == [Priced.TEA, Priced.COFFEE]


@dataclass(frozen=True)
class Folded:
    name: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Folded) and hash(self.name) % 7 == hash(other.name) % 7

    def __hash__(self) -> int:
        return hash(self.name) % 7


class Alike(enum.Enum):
    A = 1

    def __hash__(self) -> int:
        return 1


@dataclass(frozen=True)
class Plain:
    name: object


class Colour(enum.StrEnum):
    RED = "red"


@pytest.mark.parametrize(
    "value", [{Folded("a")}, {(1, Folded("a")): 2}, [{Plain(Folded("a")): 1}], {Alike.A: 1}, Plain({Alike.A})]
)
def test_command_keys_with_custom_equality_are_refused(value: object) -> None:
    """[COMMIT-6] A command may not have keys with a custom `__eq__` or `__hash__`, because members could
    compare them differently.
    """
    _, codec = member()
    with pytest.raises(SerializationError, match="has its own __eq__ or __hash__"):
        codec.encode(value)
    messages = value_codec(TypeRegistry(("tests",)))
    assert messages.decode(messages.encode(value)) == value


def test_command_keys_with_generated_equality_are_accepted() -> None:
    """[COMMIT-6] Dataclasses and enums may be keys in a command, because their generated equality depends
    only on their content.
    """
    _, codec = member()
    for value in ({Plain(1), Plain((2, Colour.RED))}, {Colour.RED: Folded("a")}, [Folded("a"), Folded("a")]):
        assert codec.decode(codec.encode(value)) == value


def make_class(monkeypatch: pytest.MonkeyPatch, module: str) -> Any:
    monkeypatch.setitem(sys.modules, module, ModuleType(module))
    made: Any = dataclass(type("Put", (), {"__annotations__": {"a": int}, "__module__": module}))
    monkeypatch.setattr(sys.modules[module], "Put", made, raising=False)
    return made


def test_type_accepted_only_by_a_local_actor_is_not_a_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """[COMMIT-6] A type that only a local actor accepts is refused as a Raft command, because other members
    may not know it.
    """
    put = make_class(monkeypatch, "shop.orders")
    registry, codec = member()
    registry.trust(put)
    registry.admit(put)
    with pytest.raises(SerializationError, match=r"type shop\.orders:Put may be unknown to other members"):
        codec.encode([put(1)])
    registry.register(put)
    assert codec.decode(codec.encode(put(1))) == put(1)


def test_type_loaded_after_the_callback_was_set_is_not_a_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """[COMMIT-6] A type loaded after the apply callback was set is refused as a command, because it would be
    unknown at replay.
    """
    late = make_class(monkeypatch, "tests.late")
    monkeypatch.delitem(sys.modules, "tests.late")
    registry, codec = member()
    monkeypatch.setitem(sys.modules, "tests.late", late_module := ModuleType("tests.late"))
    monkeypatch.setattr(late_module, "Put", late, raising=False)
    with pytest.raises(SerializationError, match=r"type tests.late:Put may be unknown to other members"):
        codec.encode(late(1))
    registry.admit_commands(apply)
    assert codec.decode(codec.encode(late(1))) == late(1)


@dataclass(frozen=True)
class Mail(Job[None]):
    """A job class that the test moves to a package that the actor's setup does not cover."""


class Sender(ReplicatedActor[str]):
    async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
        ctx.enqueue(Mail())


@pytest.mark.extended
@pytest.mark.usefixtures("failing_actors")
async def test_error_for_an_unregistered_job_class_gives_advice_that_works_for_an_actor(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The advice does not mention the apply callback, which a program with replicated actors does not have."""
    monkeypatch.setitem(sys.modules, "mail", module := ModuleType("mail"))
    monkeypatch.setattr(module, "Mail", Mail, raising=False)
    monkeypatch.setattr(Mail, "__module__", "mail")

    def setup(system: DistributedActorSystem) -> None:
        system.replicate("sender", Sender)

    def setup_as_advised(system: DistributedActorSystem) -> None:
        system.register_type(Mail)
        setup(system)

    system = await cluster.start(1, setup)
    sender = system.ref("sender/1", Sender)
    with pytest.raises(ActorFailedError, match=r"call system\.register_type\(Mail\) on every member") as raised:
        await sender.ask("send")
    assert "callback" not in str(raised.value)

    await cluster.restart("n1", setup_as_advised)
    await sender.ask("send")
