"""A `frozendict` can be sent and stored wherever a dict can (VALUE-1)."""

from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import msgpack
import pytest
from pydantic import BaseModel

from casty import ReplicatedActor, SerializationError, Table
from casty.base import _protocol as p
from casty.serialization.value_codec import CodecMode, ValueCodec, copy_value
from casty.testing import Cluster
from casty.wire.member_schema import Schema, first_unreadable
from tests.serialization.samples import Box, exactly, extension, new_registry

COLLIDING = [number * (2**61 - 1) for number in range(300)]
"""Integers that all have the same hash."""


@dataclass(frozen=True)
class Fetch:
    headers: frozendict[str, str] = frozendict()
    cookies: frozendict[str, str] = field(default_factory=frozendict)


@dataclass(frozen=True)
class Caseless:
    text: str

    def __eq__(self, other):
        return self.text.lower() == other.text.lower()

    def __hash__(self):
        return hash(self.text.lower())


class Stock(BaseModel):
    counts: frozendict[int, int]


def new_codec(mode=CodecMode.MESSAGE, **functions):
    types = new_registry()
    for cls in (Fetch, Caseless, Stock):
        types.register(cls, cls.__name__)
    if functions:
        types.register(frozendict, **functions)
    return ValueCodec(types, mode)


def record(content):
    return extension(p.EXT_DATACLASS, ["builtins:frozendict", {"value": content}])


VALUES = [
    frozendict(),
    frozendict(b=[1], a=frozendict({2: Box(3)})),
    frozendict({str(number): Decimal(number) for number in range(9)}),
    [frozendict(a=number) for number in range(9)],
    {frozendict(a=frozendict(b=frozendict(c=1))): 1, frozendict(): 2},
    Fetch(),
    Fetch(frozendict(accept="text/html")),
    Stock(counts=frozendict({1: 2})),
]


@pytest.mark.parametrize("mode", CodecMode)
def test_frozendict_arrives_with_its_type_and_order(mode):
    codec = new_codec(mode)
    registered = new_codec(mode, encode=dict, decode=frozendict)
    for value in VALUES:
        data = codec.encode(value)
        assert data == registered.encode(value)
        for arrived in (codec.decode(data), codec.decode_limited(data), copy_value(value)):
            assert exactly(arrived) == exactly(value)


def test_application_may_register_its_own_functions():
    codec = new_codec(encode=lambda value: list(map(list, value.items())), decode=frozendict)
    data = msgpack.packb(record([["a", 1]]))
    assert codec.encode(frozendict(a=1)) == data
    assert codec.decode(data) == frozendict(a=1)
    with pytest.raises(SerializationError, match=r"register_type\(frozendict"):
        new_codec().decode(data)


def test_error_names_the_part_that_cannot_be_sent():
    with pytest.raises(SerializationError, match=r"Box\.value\['b'\]\[0\]: cannot send a value of type object"):
        new_codec().encode(Box(frozendict(a=1, b=[object()])))


def test_command_is_unreadable_for_a_member_that_does_not_advertise_the_class():
    command = new_codec(CodecMode.COMMAND).encode([frozendict(a=1)])
    assert first_unreadable(command, Schema.of([], new_registry().common_types()).types) is None
    assert first_unreadable(command, {}) == ("builtins:frozendict", "no such type")


def test_key_whose_equality_may_differ_between_members_is_refused():
    codec = new_codec(CodecMode.COMMAND)
    with pytest.raises(SerializationError, match="its own __eq__"):
        codec.encode({frozendict(name=Caseless("a"))})
    times = {frozendict(at=datetime(2026, 1, 1, tzinfo=ZoneInfo(zone))) for zone in ("UTC", "Asia/Tokyo")}
    with pytest.raises(SerializationError, match="several time zones"):
        new_codec(CodecMode.STATE).encode(times)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (frozendict.fromkeys(COLLIDING[:20]), "share a hash"),
        ({frozendict(a=number) for number in COLLIDING[:20]}, "share a hash"),
        ({frozendict(a=Decimal(1)), frozendict(a=float(2**61))}, "too slow to compare"),
        ({frozendict(a=frozenset({frozendict({frozenset(): 1})}))}, "nests more than"),
        (Stock.model_construct(counts=frozendict.fromkeys(map(str, COLLIDING), 1)), "too many items"),
    ],
)
def test_client_cannot_flood_a_hash_table(value, reason):
    codec = new_codec()
    with pytest.raises(SerializationError, match=reason):
        codec.decode_limited(codec.encode(value))


class Settings(ReplicatedActor[frozendict[str, int]]):
    def __init__(self):
        self.latest = frozendict()
        self.history = Table[int, frozendict[str, int]]()
        self.sizes = frozendict(all=[])

    async def receive(self, msg, ctx):
        ctx.reply((self.latest, dict(self.history.items()), self.sizes["all"].copy()))
        self.latest = msg
        self.history[len(self.history)] = msg | {"saved": 1}
        self.sizes["all"].append(len(msg))


@pytest.mark.extended
async def test_replicated_actor_stores_frozendicts(cluster: Cluster):
    await cluster.start(1, lambda system: system.replicate("settings", Settings))

    def ask(message):
        return cluster.run_on("n1", lambda system: system.ref("settings/one").ask(message))

    await ask(frozendict(a=1))
    await cluster.restart("n1")
    expected = frozendict(a=1), {0: frozendict(a=1, saved=1)}, [1]
    assert exactly(await ask(frozendict())) == exactly(expected)
    shared = [1]
    system = cluster.systems["n1"]
    state = system.decode_state(system.encode_state([frozendict(a=shared), shared]))
    assert state[0]["a"] is state[1]
