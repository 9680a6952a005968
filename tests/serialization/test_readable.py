"""Every value that can be sent arrives unchanged; all others are rejected (VALUE-8, COMMIT-6)."""

import datetime as dt
import decimal
import enum
import io
import json
import os
import struct
import subprocess
import sys
from array import array
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import InitVar, dataclass, field
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from casty.base import _protocol as p
from casty.errors import SerializationError
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.serialization.views import ActorTypes
from casty.wire.messages import ActorMessage
from tests.support import SEEDS_FACTOR
from tests.wire.nodes import Ref, new_node, value_codec

BERLIN = ZoneInfo("Europe/Berlin")
NOWHERE = ZoneInfo.from_file(
    io.BytesIO(b"TZif" + bytes(16) + struct.pack(">6llbb", 0, 0, 0, 0, 1, 4, 0, 0, 0) + b"UTC\0"),
    key="No/Where",
)
"""A time zone that was loaded from a file instead of the system's database."""


def nan() -> float:
    return float("nan")


def same_hash(count: int) -> list[int]:
    """Return `count` integers that share one hash in every process."""
    return [number * (2**61 - 1) for number in range(1, 1 + count)]


@dataclass
class OwnInit:
    """A dataclass whose constructor does not accept one of its fields."""

    a: int
    b: int

    def __init__(self, a: int) -> None:
        self.a = a
        self.b = 7


@dataclass
class Positive:
    a: int

    def __post_init__(self) -> None:
        if self.a <= 0:
            raise ValueError(f"{self.a} is not positive")


@dataclass
class Growing:
    a: int

    def __post_init__(self) -> None:
        self.a += 1


@dataclass
class Exiting:
    a: int

    def __post_init__(self) -> None:
        if self.a:
            raise SystemExit(self.a)


@dataclass
class Unspeakable:
    a: int

    def __post_init__(self) -> None:
        if self.a:
            raise ValueError(10**5000)  # This integer is too long for `str()`.


@dataclass
class Rated:
    net: float
    rate: InitVar[float] = 0.5
    gross: float = 0.0

    def __post_init__(self, rate: float) -> None:
        self.gross = self.net * (1 + rate)


class Tagging(type):
    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        made = super().__call__(*args, **kwargs)
        made.a = -1
        return made


@dataclass
class Tagged(metaclass=Tagging):
    a: int


@dataclass(frozen=True)
class Key:
    a: object


@dataclass(eq=False)
class Thing:
    a: int


@dataclass(frozen=True)
class Clumsy:
    a: object

    def __hash__(self) -> int:
        return 0


class Odd(enum.Enum):
    NAN = float("nan")
    DECIMAL = Decimal("NaN")
    LIST = [1]  # noqa: RUF012 (an odd member is the point)
    ONE = 1
    ALSO_ONE = True
    WORD = "word"
    PAIR = (1, 2)


class Once(enum.Enum):
    NAMED = 1

    @classmethod
    def unnamed(cls) -> Once:
        """Return a member that can be found neither by name nor by value."""
        member = object.__new__(cls)
        member._name_ = "UNNAMED"
        member._value_ = 2
        return member


def changed[T](value: T, **fields: object) -> T:
    """Set fields on `value`, bypassing its constructor's validation, and return it."""
    for name, content in fields.items():
        object.__setattr__(value, name, content)
    return value


UNREADABLE: dict[str, tuple[Any, str]] = {
    "set of NaN": ({nan(), nan()}, "two of the collection's 2 keys or elements are equal"),
    "keys that are NaN": ({nan(): 1, nan(): 2}, "two of the collection's 2 keys or elements are equal"),
    "decimal NaN": ({Decimal("NaN"), Decimal("NaN")}, "are equal"),
    "complex NaN": ({complex(nan(), 0), complex(nan(), 0)}, "are equal"),
    "NaN in tuples": ({(nan(), 1), (nan(), 1)}, "are equal"),
    "NaN in frozensets": ({frozenset({nan()}): 1, frozenset({nan()}): 2}, "are equal"),
    "NaN in dataclasses": ({Key(nan()): 1, Key(nan()): 2}, "are equal"),
    "equal but for their identity": ({Thing(1), Thing(1)}, "are equal"),
    "keys of one hash": (
        dict.fromkeys(same_hash(100)),
        "more than 64 of the collection's 100 keys or elements share a hash",
    ),
    "elements of one hash": (set(same_hash(65)), "share a hash"),
    "tuples of one hash": ({("a", n): n for n in same_hash(100)}, "share a hash"),
    "pairs of one hash": ({(n, "a"): n for n in same_hash(100)}, "share a hash"),
    "sets of one hash": ({frozenset({n, "a"}): n for n in same_hash(100)}, "share a hash"),
    "sets that cancel": (
        {frozenset({n, n + 2**61 - 1, "a"}): n for n in range(1, 101)},
        "share a hash",
    ),
    "dataclasses of one hash": ({Key(n): n for n in same_hash(100)}, "share a hash"),
    "a clumsy hash": ({Clumsy(n): n for n in range(100)}, "share a hash"),
    "a key that can change": ({Clumsy([1]): 1}, "is mutable or contains a mutable value"),
    "an element that can change": ({Clumsy([1])}, "is mutable or contains a mutable value"),
    "own __init__": (OwnInit(1), "unexpected keyword argument 'b'"),
    "__post_init__": (
        changed(Positive(1), a=-1),
        "Positive could not be created: ValueError: -1 is not positive",
    ),
    "a constructor that exits": (changed(Exiting(0), a=3), "could not be created: SystemExit: 3"),
    "an error without a text": (changed(Unspeakable(0), a=3), "which cannot be converted to a string"),
    "a field that grows": (Growing(1), "would change in transit"),
    "what is not kept": (Rated(1.0, 0.25), "would change in transit"),
    "a metaclass": (changed(Tagged(1), a=1), "would change in transit"),
    "a member without a name": (Once.unnamed(), "2 is not a valid Once"),
    "extension 3": (msgpack.ExtType(3, b"\x90"), "cannot send a value of type msgpack.ext.ExtType"),
    "extension 42": (msgpack.ExtType(42, b""), "cannot send a value of type msgpack.ext.ExtType"),
    "a view of integers": (memoryview(array("I", [1])), "cannot send a memoryview with item format 'I'"),
    "a zone of a file": (
        dt.datetime(2024, 1, 1, tzinfo=NOWHERE),
        "the time zone 'No/Where' is not known on this node",
    ),
    "moments in two zones": (
        {dt.datetime(2024, 1, 1, tzinfo=BERLIN), dt.datetime(2024, 1, 2, tzinfo=dt.UTC)},
        "times in several time zones",
    ),
    "a ref to no node": (Ref("no node!", "a"), "'no node!' and 'a' are not a node id and an actor's address"),
    "a ref to an empty node id": (Ref("", "a"), "are not a node id and an actor's address"),
    "a ref to a long node id": (Ref("n" * 65, "a"), "are not a node id and an actor's address"),
    "a ref to no actor": (Ref("n1", ""), "are not a node id and an actor's address"),
}


@pytest.mark.parametrize("at", [0, 1, 2, 3], ids=["alone", "in a list", "in a dataclass", "in a tuple of maps"])
@pytest.mark.parametrize("case", UNREADABLE.values(), ids=UNREADABLE.keys())
def test_sender_rejects_values_that_no_receiver_could_decode(case: tuple[Any, str], at: int) -> None:
    """[VALUE-7] [VALUE-8] The error gives the path to the value and the reason, and the codec
    remains usable.
    """
    value, text = case
    whole, path = [
        (value, ""),
        ([1, value], "list[1]: "),
        (Key({"k": value}), "Key.a['k']: "),
        (({"k": [value]},), "tuple[0]['k'][0]: "),
    ][at]
    codec = value_codec()
    with pytest.raises(SerializationError) as caught:
        codec.encode(whole)
    assert str(caught.value).startswith(path)
    assert text in str(caught.value)
    assert codec.encode([1]) == b"\x91\x01"


REFUSED_BY_THE_CONSTRUCTOR = {
    "own __init__",
    "__post_init__",
    "a constructor that exits",
    "an error without a text",
    "a field that grows",
    "what is not kept",
    "a metaclass",
}


@pytest.mark.parametrize("name", UNREADABLE)
def test_undecodable_value_is_refused_in_messages_asks_and_replies(name: str) -> None:
    """[VALUE-8] Every frame refuses an undecodable value, but a constructor has no say in a reply."""
    case = UNREADABLE[name]
    node = new_node()
    with pytest.raises(SerializationError):
        node.messages.encode(ActorMessage("a", case[0]))
    with pytest.raises(SerializationError):
        node.messages.encode_ask("a", 1, None, case[0])
    if name in REFUSED_BY_THE_CONSTRUCTOR:
        values = node.messages.values
        assert vars(values.decode_reply(values.encode(case[0], is_reply=True))) == vars(case[0])
        assert node.messages.encode_reply(1, [case[0]])
        return
    with pytest.raises(SerializationError):
        node.messages.encode_reply(1, [case[0]])


READABLE: list[Any] = [
    {nan()},
    {nan(): 1, ("NaN",): 2, (nan(),): 3},
    {Decimal("NaN"), Decimal("NaN1"), Decimal("-NaN")},
    dict.fromkeys(same_hash(64)),
    {Ref(f"n{number}", "counter") for number in range(200)},
    {dt.date(2024, 1, 1) + dt.timedelta(days): days for days in range(300)},
    {UUID(int=number) for number in range(300)},
    {dt.datetime(2024, 1, day, tzinfo=BERLIN) for day in (1, 2)},
    Positive(1),
    Thing(1),
    {Clumsy(number) for number in range(60)},
    [Odd.NAN, Odd.DECIMAL],
    [Odd.LIST, Odd.ONE, Odd.ALSO_ONE, Odd.WORD, {Odd.PAIR: 1}],
    memoryview(b"ab"),
    [bytearray(b"ab"), {memoryview(b"k"): 1}],
    10**5000,
    {10**5000: Decimal(10**5000)},
]


@pytest.mark.parametrize("value", READABLE, ids=range(len(READABLE)))
def test_unusual_but_decodable_values_round_trip(value: Any) -> None:
    """[VALUE-8] Values that merely resemble undecodable ones are sent normally."""
    codec = value_codec()
    data = codec.encode(value)
    assert codec.encode(codec.decode(data)) == data


def test_obviously_readable_values_skip_trial_decoding(monkeypatch: pytest.MonkeyPatch) -> None:
    """[VALUE-8] Most messages need no trial decoding, because their types alone show that they are
    decodable.
    """

    def refuse(*_: object) -> None:
        raise AssertionError("it was tried")

    @dataclass(frozen=True, slots=True, kw_only=True)
    class Plain:
        a: int
        b: object = None
        c: list[int] = field(default_factory=list[int])

    registry = TypeRegistry()
    registry.register(Plain, "Plain")
    codec = value_codec(registry)
    monkeypatch.setattr(codec._trial, "decode", refuse)
    evident: list[Any] = [
        [Plain(a=1, b=Plain(a=2), c=[1, 2])],
        {"a": {1: 2.5, None: (), b"": [{}]}},
        (Odd.WORD, Odd.PAIR, {1, "a", 2.5}, frozenset({None}), {(1, dt.date(2024, 1, 1)): 3}),
        [dt.datetime(2024, 1, 1, tzinfo=BERLIN), Decimal(1), UUID(int=1), 1j, 2**70, Ref("n1", "a")],
    ]
    for value in evident:
        assert codec.decode(codec.encode(value)) == value
    others: list[Any] = [{(1, Key(2)): 3}, {Odd.WORD}, Once.unnamed(), Positive(1)]
    for value in others:
        with pytest.raises(SerializationError, match="it was tried"):
            codec.encode(value)


def test_constructor_may_encode_values_during_trial_decoding() -> None:
    """[VALUE-8] A constructor that calls the codec while the codec is test-decoding its instance corrupts
    neither result.
    """
    registry = TypeRegistry()
    codec = value_codec(registry)
    sent: list[bytes] = []

    @dataclass
    class Sending:
        a: int

        def __post_init__(self) -> None:
            sent.append(codec.encode([self.a, (1, {2: 3})]))

    registry.register(Sending, "Sending")
    data = codec.encode([Sending(5), (Sending(6),)])
    assert codec.decode(data) == [Sending(5), (Sending(6),)]
    assert codec.decode(sent[0]) == [5, (1, {2: 3})]


# Encoding and decoding do not depend on the settings of the process.

OFFSETS = st.timedeltas(dt.timedelta(hours=-23), dt.timedelta(hours=23)).map(dt.timezone)
ZONES = st.none() | OFFSETS | st.sampled_from([BERLIN, ZoneInfo("UTC")])
SCALARS: st.SearchStrategy[Any] = st.one_of(
    st.none(),
    st.booleans(),
    st.integers() | st.integers(-(2**70), 2**70) | st.just(-(10**1000)),
    st.floats(),
    st.text(st.characters(exclude_categories=["Cs"]), max_size=10),
    st.binary(max_size=10),
    st.dates(),
    st.timedeltas(),
    st.decimals() | st.decimals(allow_nan=False).map(lambda number: number.scaleb(30)),
    st.uuids(),
    st.complex_numbers(),
    st.builds(lambda at, fold: at.replace(fold=fold), st.datetimes(timezones=ZONES), st.integers(0, 1)),
    st.times(timezones=ZONES),
    st.sampled_from(list(Odd)),
)
KEYS: st.SearchStrategy[Any] = st.recursive(
    SCALARS.filter(lambda key: not (isinstance(key, Decimal) and key.is_snan())),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3).map(tuple), st.frozensets(inner, max_size=3), inner.map(Key)
    ),
    max_leaves=4,
)
VALUES: st.SearchStrategy[Any] = st.recursive(
    SCALARS | KEYS,
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.lists(inner, max_size=4).map(tuple),
        st.dictionaries(KEYS, inner, max_size=4),
        st.sets(KEYS, max_size=4),
        inner.map(Key),
        inner.map(Clumsy),
        st.integers(1, 5).map(Positive),
    ),
    max_leaves=12,
)

CONTEXTS = (
    decimal.Context(prec=1, capitals=0, Emax=1, Emin=-1, clamp=1, rounding=decimal.ROUND_UP, traps=[]),
    decimal.Context(
        prec=3, traps=[decimal.Inexact, decimal.Rounded, decimal.FloatOperation, decimal.Subnormal]
    ),
)


@contextmanager
def elsewhere(context: decimal.Context) -> Iterator[None]:
    """Temporarily use another decimal context and a lower limit on integer digits, as another process might."""
    digits = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(640)
    try:
        with decimal.localcontext(context):
            yield
    finally:
        sys.set_int_max_str_digits(digits)


def outcome(work: Callable[[], bytes]) -> bytes | None:
    """Return the result of `work`, or None if it raises `SerializationError`."""
    try:
        return work()
    except SerializationError:
        return None


@pytest.mark.extended
@settings(max_examples=200 if SEEDS_FACTOR > 1 else 60, deadline=None, database=None, derandomize=True)
@given(VALUES)
def test_sent_values_decode_under_any_numeric_settings(value: Any) -> None:
    """[VALUE-8] Under any numeric settings, a value either round-trips to the same bytes or is
    always refused.
    """
    codec = value_codec()
    data = outcome(lambda: codec.encode(value))
    for context in CONTEXTS:
        with elsewhere(context):
            assert outcome(lambda: codec.encode(value)) == data
            if data is not None:
                assert codec.encode(codec.decode(data)) == data


def test_a_set_is_the_same_bytes_in_whatever_order_it_was_made() -> None:
    """[VALUE-1] The elements of a set are sorted by their encoded bytes."""
    numbers = [8, 0, 16, 24, -1, 2**40]
    one, other = set(numbers), {*numbers[3:], *numbers[:3]}
    for item in (32, 40, 48):
        other.add(item)
        other.remove(item)
    assert value_codec().encode(one) == value_codec().encode(other)
    body = msgpack.unpackb(value_codec().encode({"b", "a", 300, 2})).data
    assert body == b"\x94" + b"\x02" + b"\xa1a" + b"\xa1b" + b"\xcd\x01\x2c"


READ_AGAIN = """
import json, sys
from casty.errors import SerializationError
from tests.wire.nodes import value_codec
from casty.serialization.registry import TypeRegistry
import tests.serialization.test_readable
codec = value_codec(TypeRegistry(("tests",)))
outcomes = []
for data in json.load(sys.stdin):
    try:
        outcomes.append(codec.encode(codec.decode(bytes.fromhex(data))).hex())
    except SerializationError:
        outcomes.append(None)
json.dump(outcomes, sys.stdout)
"""


def packed(keys: list[object], code: int = p.EXT_SET) -> str:
    codec = value_codec()
    body = b"\xdc" + len(keys).to_bytes(2) + b"".join(map(codec.encode, keys))
    data: bytes = msgpack.packb(msgpack.ExtType(code, body))
    return data.hex()


@pytest.mark.slow
@pytest.mark.parametrize("seed", ["0", "1"])
def test_other_processes_read_and_refuse_the_same(seed: str) -> None:
    """[VALUE-8] Decoding does not depend on the hash seed or on the limit for integer digits."""
    codec = value_codec()
    sent = [codec.encode(value).hex() for value in READABLE if not isinstance(value, memoryview)]
    refused = [
        packed(list(same_hash(65))),
        packed([(number, "a") for number in same_hash(65)]),
        packed([frozenset({number, "a"}) for number in same_hash(65)]),
        packed([(nan(),), (nan(),)]),
        packed([1, True]),
        packed([dt.datetime(2024, 1, 1, tzinfo=BERLIN), dt.datetime(2024, 1, 1, tzinfo=dt.UTC)]),
    ]
    environment = {**os.environ, "PYTHONHASHSEED": seed, "PYTHONINTMAXSTRDIGITS": "640"}
    done = subprocess.run(
        [sys.executable, "-c", READ_AGAIN],
        input=json.dumps(sent + refused),
        capture_output=True,
        text=True,
        check=False,
        env=environment,
        cwd=Path(__file__).parents[2],
    )
    assert done.stderr == ""
    assert json.loads(done.stdout) == sent + [None] * len(refused)


# Commands, which every member must decode to the same value.


@dataclass
class Versioned:
    a: int
    b: int = 2
    c: list[int] = field(default_factory=list[int])


@dataclass
class Stamped:
    a: int
    at: float = field(default_factory=lambda: float("1"))


def command_codec() -> ValueCodec:
    registry = TypeRegistry()
    registry.trust(Versioned)
    return ValueCodec(ActorTypes(registry), CodecMode.COMMAND)


def record(name: str, **fields: object) -> bytes:
    body = msgpack.packb([f"{__name__}:{name}", fields])
    data: bytes = msgpack.packb(msgpack.ExtType(p.EXT_DATACLASS, body))
    return data


def test_an_unknown_field_in_a_command_is_refused_and_both_shapes_are_named() -> None:
    """[COMMIT-6] A command with a field that this node does not know fails to decode, because ignoring it
    would make members diverge.
    """
    shapes = "no field 'new'. It has the fields 'a', 'new', and the class has 'a', 'b', 'c'"
    with pytest.raises(SerializationError, match=shapes):
        command_codec().decode(record("Versioned", a=1, new=2))
    with pytest.raises(SerializationError, match="no field 'new'"):
        command_codec().decode(b"\x91" + record("Versioned", a=1, b=2, c=[], new=2))


def test_a_missing_field_in_a_command_takes_a_default_that_is_one_constant() -> None:
    """[COMMIT-6] A constant default is the same on every member that knows the field, and at every replay of
    the log.
    """
    assert command_codec().decode(record("Versioned", a=1)) == Versioned(1, 2, [])
    assert command_codec().decode(record("Stamped", a=1, at=5.0)) == Stamped(1, 5.0)
    with pytest.raises(SerializationError, match="the new value of 'at' may differ each time it is read"):
        command_codec().decode(record("Stamped", a=1))
    with pytest.raises(SerializationError, match="'a' is missing and has no default"):
        command_codec().decode(record("Versioned", b=1))


def test_replies_tolerate_unknown_fields_and_messages_missing_ones() -> None:
    """[VALUE-3] Decoding a reply ignores unknown fields, and missing fields get their defaults."""
    codec = value_codec(TypeRegistry(("tests",)))
    extended = record("Versioned", a=1, b=2, c=[], new=2)
    assert codec.decode_reply(extended) == Versioned(1)
    with pytest.raises(SerializationError, match="no field 'new'"):
        codec.decode(extended)
    assert codec.decode(record("Stamped", a=1)) == Stamped(1, 1.0)


@pytest.mark.parametrize("moment", [dt.datetime(2024, 1, 1, tzinfo=BERLIN), dt.time(1, tzinfo=BERLIN)])
def test_command_with_a_named_time_zone_is_refused(moment: object) -> None:
    """[COMMIT-6] A command may contain a UTC offset but not a named time zone, because members' time zone
    databases may differ.
    """
    codec = command_codec()
    with pytest.raises(
        SerializationError,
        match=r"list\[0\]: a command cannot contain .* in the zone Europe/Berlin: the time zone data",
    ):
        codec.encode([moment])
    assert codec.decode(value_codec().encode(moment)) == moment  # One already in a log still decodes.
    fixed = dt.datetime(2024, 1, 1, tzinfo=dt.timezone(dt.timedelta(hours=1)))
    assert codec.decode(codec.encode(fixed)) == fixed
