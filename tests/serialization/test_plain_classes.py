"""Members may send imported classes that nobody registered, but cannot run their code (spec VALUE-2)."""

import sys
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

import msgpack
import pytest

import casty
from casty.base import _protocol as p
from casty.serialization.packing import is_array, is_map
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.serialization.views import ActorTypes, ClientTypes, MemberTypes
from casty.testing import Cluster
from tests.cluster.harness import pair
from tests.support.peers import frame, peer_of

LIBRARY = """
import enum, types, typing
from dataclasses import dataclass, field
import casty, pydantic

ran = []

def spy(name, original=lambda *args: None):
    def method(*args, **kwargs):
        ran.append(name)
        return original(*args, **kwargs)
    return method

class Color(enum.StrEnum):
    RED = "red"

class Access(enum.IntFlag):
    WRITE = 2
    READ = 1

class Pair(typing.NamedTuple):
    x: object = 0

@dataclass(frozen=True, slots=True, order=True)
class Point[T]:
    x: T = 0
    color: Color = Color.RED
    kind: str = field(default="point", init=False)

@dataclass
class Settings:
    password: str = field(default_factory=spy("default_factory"))

class Account(pydantic.BaseModel, frozen=True):
    token: str = pydantic.Field(default_factory=lambda: ran.append("default_factory") or "")

class Team(pydantic.BaseModel, extra="allow"):
    owner: Account
    scores: list[float] = []
    color: Color = Color.RED

@pydantic.dataclasses.dataclass
class Size:
    x: int

@dataclass
class Task:
    __post_init__ = spy("__post_init__")

@dataclass
class Start(casty.Request[Task]):
    pass

@dataclass(frozen=True)
class Dataset:
    keys = spy("keys")

for name in "repr str format bool len iter getitem contains index int float lt gt or ror call deepcopy".split():
    setattr(Dataset, f"__{name}__", spy(name))

plain = [Color.RED, Access(3), {Pair(1): 2}, {Point(1)}, Settings(""), Size(1), Start()]
plain.append(Team(owner=Account(token=""), scores=[1.5], city="Oslo"))
"""

RECORD_HOOKS = "__new__ __post_init__ __setattr__ __getattribute__ __getattr__ __hash__ __eq__ __del__"
METACLASS_HOOKS = "__call__ __getattribute__ __hash__ __eq__"
NOT_PLAIN = [
    *(f"@dataclass\nclass Thing: {hook} = spy('hook')" for hook in RECORD_HOOKS.split()),
    *(f"class Thing(Pair): {hook} = spy('hook')" for hook in ("__new__", "__init__", "__iter__")),
    *(f"class Thing(Account): {hook} = spy('hook')" for hook in ("__hash__", "model_post_init")),
    *(
        "class Meta(type): pass\nclass Thing(Settings, metaclass=Meta): pass\n"
        f"Meta.{hook} = spy('m', type.{hook})"
        for hook in METACLASS_HOOKS.split()
    ),
    "class Thing(Task): pass",
    "class Thing(Settings): __init__ = spy('init')",
    "class Thing(Settings): __class__ = property(spy('class'))",
    "class Thing(Settings): migrate = staticmethod(spy('migrate'))",
    "class Thing(Pair): x = property(spy('get'))",
    "class Setter: __set__ = spy('set')\nclass Thing(Settings): password = Setter()",
    "@dataclass\nclass Thing: x: int = field(init=False, default_factory=spy('factory'))",
    "class Thing(Account): x: typing.Annotated[int, pydantic.AfterValidator(lambda x: ran.append(x))]",
    "class Thing(Account): _x: int = pydantic.PrivateAttr(default_factory=lambda: ran.append('private'))",
    "class Thing(Account): x: 'ran.append(1) or Later'",
    "class Thing(enum.Enum): A = 1; _missing_ = classmethod(spy('missing'))",
    "class Thing(enum.Enum): A = 1; __hash__ = spy('hash', id)",
    "class Value: __eq__ = spy('eq')\nclass Thing(enum.Enum): A = Value()",
    "class Bits(int): __new__ = spy('new', int.__new__)\nclass Thing(Bits, enum.Flag): A = 1; B = 2",
]


@pytest.fixture
def library(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """An imported module outside all trusted packages. Its code records each call in the list `ran`."""
    module = ModuleType("library")
    monkeypatch.setitem(sys.modules, "library", module)
    define(module, LIBRARY)
    return module


def define(library: ModuleType, source: str) -> None:
    exec(compile(source, "library.py", "exec", dont_inherit=True), vars(library))
    library.ran.clear()


def extension(code: int, body: object) -> msgpack.ExtType:
    return msgpack.ExtType(code, msgpack.packb(body))


def record(name: str, **fields: object) -> bytes:
    return msgpack.packb(extension(p.EXT_DATACLASS, [name, fields]))


def member_codec() -> ValueCodec:
    return ValueCodec(MemberTypes(TypeRegistry()))


@pytest.mark.parametrize("mode", [CodecMode.MESSAGE, CodecMode.REPLY])
def test_plain_classes_are_decoded_without_registration(library: ModuleType, mode: CodecMode) -> None:
    """[VALUE-2] Dataclasses, enums, named tuples and pydantic models all count."""
    data = ValueCodec(TypeRegistry(), mode).encode(library.plain)
    assert member_codec().decode(data) == library.plain


@pytest.mark.parametrize("source", NOT_PLAIN)
def test_a_class_with_custom_code_is_refused_without_running_it(library: ModuleType, source: str) -> None:
    """[VALUE-2] The error names the call that would allow the class."""
    define(library, source)
    for data in record("library:Thing"), msgpack.packb(extension(p.EXT_ENUM, ["library:Thing", 3])):
        with pytest.raises(casty.UnknownTypeError, match=r"could run .* register_type\(Thing\)"):
            member_codec().decode(data)
    assert library.ran == []


def test_registering_a_class_lifts_the_restrictions(library: ModuleType) -> None:
    """[VALUE-2] Until then, constructors, default factories and unnamed flags are refused."""
    for cls, data in (
        (library.Task, record("library:Task")),
        (library.Settings, record("library:Settings")),
        (library.Account, record("library:Account")),
        (library.Access, msgpack.packb(extension(p.EXT_ENUM, ["library:Access", 64]))),
    ):
        library.ran.clear()
        types = TypeRegistry()
        codec = ValueCodec(MemberTypes(types))
        with pytest.raises(casty.SerializationError, match="register_type"):
            codec.decode(data)
        assert library.ran == []
        types.register(cls)
        assert type(codec.decode(data)) is cls


def substitutions(value: object, substitute: object) -> Iterator[object]:
    """Yield copies of a wire value, each with one of its parts replaced by `substitute`."""
    yield substitute
    if isinstance(value, msgpack.ExtType) and value.code not in p.EXT_RAW:
        for body in substitutions(msgpack.unpackb(value.data, strict_map_key=False), substitute):
            yield extension(value.code, body)
    elif is_array(value):
        for at, item in enumerate(value):
            for changed in substitutions(item, substitute):
                yield [*value[:at], changed, *value[at + 1 :]]
    elif is_map(value):
        for key, item in value.items():
            if isinstance(substitute, msgpack.ExtType):
                yield {**value, substitute: item}
            for changed in substitutions(item, substitute):
                yield {**value, key: changed}


def test_a_misplaced_object_has_none_of_its_methods_called(library: ModuleType) -> None:
    """[VALUE-2] A plain class may have other methods, so the decoder must not print, iterate or convert it."""
    now = datetime(2030, 1, 1, tzinfo=UTC)
    values: list[object] = [*library.plain, now, now.date(), now.timetz(), timedelta(1), 1j, (1,)]
    values += [deque([1], 2), Counter("a"), defaultdict(int, a=1), casty.ApplicationError("no")]
    substitutes: list[object] = [msgpack.unpackb(record("library:Dataset")), {}]
    codec = member_codec()
    for mode in CodecMode.MESSAGE, CodecMode.REPLY:
        for value in values:
            valid = msgpack.unpackb(ValueCodec(TypeRegistry(), mode).encode(value), strict_map_key=False)
            for substitute in substitutes:
                for hostile in substitutions(valid, substitute):
                    with suppress(casty.SerializationError):
                        codec.decode(msgpack.packb(hostile))
                    assert library.ran == [], hostile


def test_echoing_a_value_grants_no_trust(library: ModuleType) -> None:
    """[VALUE-2] That includes the class of a default, and the reply type of a request."""
    types = TypeRegistry()
    codec = ValueCodec(MemberTypes(types))
    for data in record("library:Point"), record("library:Start"), record("library:Team", owner={}):
        value = codec.decode(data)
        assert ValueCodec(types).decode(codec.encode(value)) == value
        with pytest.raises(casty.UnknownTypeError):
            codec.decode(record("library:Task"))
        with pytest.raises(casty.UnknownTypeError, match="not accepted from clients"):
            ValueCodec(ClientTypes(types)).decode(data)
    assert library.ran == []


def test_clients_commands_and_trusted_modules_keep_their_rules(library: ModuleType) -> None:
    """[VALUE-2] [CLIENT-7] Accepting a class from a member does not admit it anywhere else."""
    types = TypeRegistry()
    assert ValueCodec(MemberTypes(types)).decode(record("library:Point")) == library.Point()
    for view in ClientTypes(types), ActorTypes(types), MemberTypes(TypeRegistry(["shop"])):
        with pytest.raises(casty.UnknownTypeError):
            ValueCodec(view).decode(record("library:Point"))


def test_looking_up_a_name_runs_and_imports_nothing(
    library: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[VALUE-2] Lazy modules and classes often import code when one of their attributes is read."""
    (tmp_path / "unimported.py").write_text(LIBRARY)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    define(library, "class Module(types.ModuleType): __dict__ = property(spy('dict'))\nlazy = Module('lazy')")
    define(library, "class Meta(type): __getattribute__ = spy('get', type.__getattribute__)")
    define(library, "class Lazy(metaclass=Meta): pass")
    for name in "unimported:Point", "library:lazy.Point", "library:Lazy", "library:Lazy.Point":
        with pytest.raises(casty.UnknownTypeError):
            member_codec().decode(record(name))
    assert library.ran == []
    assert "unimported" not in sys.modules


class Echo(casty.Actor[Any]):
    async def receive(self, msg: Any, ctx: casty.Context[Any]) -> None:
        ctx.reply(sys.modules["library"].plain if msg == "plain" else msg)


class Catalog(casty.ReplicatedActor[str]):
    async def receive(self, msg: str, ctx: casty.ReplicatedContext[str]) -> None:
        ctx.reply(sys.modules["library"].plain)


async def test_a_stranger_runs_no_constructor(library: ModuleType) -> None:
    """[VALUE-2] [CLIENT-7] Without TLS, anyone can claim to be a member, and send unsolicited replies."""
    plain = msgpack.unpackb(record("library:Settings", password=""))
    async with pair() as (system, _):
        await system.spawn(Echo, name="echo")
        async with peer_of(system, member=True, expected_size=2) as stranger:
            assert (await stranger.ask("echo", plain))["value"] == plain
            for name, code in ("library:Task", "UNKNOWN_TYPE"), ("library:Settings", "BAD_MESSAGE"):
                hostile = msgpack.unpackb(record(name))
                stranger.send(frame(p.ASK_RES, "", {"id": 99, "value": hostile}))
                assert (await stranger.ask("echo", hostile))["code"] == code
        async with peer_of(system, "client", member=False) as client:
            assert (await client.ask("echo", plain))["code"] == "UNKNOWN_TYPE"
    assert library.ran == []


async def test_plain_classes_arrive_in_replies(cluster: Cluster, library: ModuleType) -> None:
    """[VALUE-2] The caller has never mentioned their package."""

    async def setup(node: casty.DistributedActorSystem) -> None:
        node.replicate("catalog", Catalog)
        await node.spawn(Echo, name="echo")

    system = await cluster.start(1, setup)
    echo: Any = await system.lookup("echo")
    assert await echo.ask("plain") == library.plain
    assert await system.ref("catalog/1").ask("plain") == library.plain
