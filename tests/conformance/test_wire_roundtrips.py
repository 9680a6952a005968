"""Values round-trip with their types (VALUE-1) and use the shortest encoding (PAYLOAD-7)."""

import datetime
import zoneinfo
from decimal import Decimal
from typing import Any

import msgpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from conformance._protocol import EXT_DATE, EXT_TUPLE, EXT_UUID
from conformance.wire.extension import from_extension, to_extension
from conformance.wire.frame import Frame
from conformance.wire.message import (
    Configuration,
    PayloadError,
    Server,
    check,
    decode,
    decode_configuration,
    encode,
    encode_configuration,
    message,
)
from conformance.wire.msgpack_writer import Ext, Pairs, Raw
from conformance.wire.problem import InvalidBodyError
from conformance.wire.value import Dataclass, DateTime, EnumMember, Ref, Time, pack
from tests.conformance.golden import exact, exact_fields
from tests.conformance.strategies import CONFIGURATIONS, KINDS, TEXTS, VALUES, examples, messages

PLAIN = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | TEXTS
    | st.binary(max_size=300),
    lambda inner: st.lists(inner, max_size=20) | st.dictionaries(TEXTS | st.integers(0, 9), inner, max_size=20),
    max_leaves=30,
)

EDGES = [
    sign * (1 << bits) + near for bits in (5, 7, 8, 15, 16, 31, 32) for sign in (-1, 1) for near in (-1, 0, 1)
]
LENGTHS = (15, 16, 31, 32, 255, 256, 65535, 65536)


def through_the_wire(value: Any) -> Any:
    return decode(encode(message("ACTOR_MSG", "echo", message=value)))["message"]


@pytest.mark.extended
@examples()
@given(VALUES)
@example({None: 1, True: 2, "": 3, b"": 4, (1,): 5})
@example({frozenset({1.5, (2,)}), Dataclass("a:B", {"x": ()})})
def test_a_value_round_trips(value: Any) -> None:
    assert exact(through_the_wire(value)) == exact(value)


@pytest.mark.parametrize("kind", KINDS)
@examples(24)
@given(st.data())
def test_a_message_round_trips(kind: str, data: st.DataObject) -> None:
    sent = data.draw(messages(kind))
    frame = encode(sent)
    assert check(frame, first=sent.kind == "PEER_LIST.hello") == []
    got = decode(frame)
    assert (got.kind, got.name) == (sent.kind, sent.name)
    if sent.kind == "ACTOR_MSG":
        assert exact(got["message"]) == exact(sent["message"])
    else:
        assert exact_fields(got) == exact_fields(sent)
    assert encode(got) == frame


@pytest.mark.slow
@examples()
@given(PLAIN)
@example([*EDGES, -(2**63), 2**64 - 1])
@example([kind * length for length in LENGTHS for kind in ("x", b"x", [None])])
@example([dict.fromkeys(range(length)) for length in LENGTHS])
def test_plain_values_are_packed_as_others_pack_them(value: Any) -> None:
    """The suite's encoder chooses the same shortest formats as the msgpack library."""
    assert pack(value) == msgpack.packb(value)


@pytest.mark.extended
@examples()
@given(CONFIGURATIONS)
def test_a_configuration_round_trips(configuration: Configuration) -> None:
    assert decode_configuration(encode_configuration(**configuration._asdict())) == configuration


def test_a_configuration_may_have_optional_fields() -> None:
    voters = (Server("n1", bytes(16)),)
    data = encode_configuration(bytes(16), voters, ancestors=bytes(16), version=2)
    assert decode_configuration(data) == Configuration(bytes(16), voters)


def test_an_invalid_configuration_is_refused() -> None:
    members = [Server("n2", bytes(16)), Server("n1", bytes(16))]
    with pytest.raises(PayloadError, match=r"configuration\.voters\[1\]\.node_id: expected .*'n2'.* got 'n1'"):
        decode_configuration(encode_configuration(bytes(16), members))
    with pytest.raises(PayloadError, match="the end"):
        decode_configuration(encode_configuration(bytes(16), members)[:-1])


def test_python_times_are_decoded_as_text() -> None:
    """Times are decoded as text, so that the suite never needs a time zone database."""
    zone = type("Zone", (datetime.tzinfo,), {"key": "Europe/Berlin"})()
    at = datetime.datetime(2024, 10, 27, 2, 30, tzinfo=zone, fold=1)
    assert through_the_wire(at) == DateTime("2024-10-27T02:30:00.000000", 1, "Europe/Berlin")
    offset = datetime.timezone(datetime.timedelta(minutes=-90))
    assert through_the_wire(datetime.time(1, tzinfo=offset)) == Time("01:00:00.000000-01:30")


@pytest.mark.parametrize("value", [object(), {"a": [object]}, zoneinfo, {1: {2: range(3)}}])
def test_unsupported_value_is_not_packed(value: Any) -> None:
    with pytest.raises(TypeError, match="is not a supported message value type"):
        pack(value)


@pytest.mark.parametrize("value", ["\ud800", {"\udfff": 1}])
def test_lone_surrogate_is_not_packed(value: Any) -> None:
    with pytest.raises(ValueError, match="surrogates not allowed"):
        pack(value)


def test_wrong_messages_can_be_built() -> None:
    """The suite can encode what a hostile peer might send: wrong fields, duplicate keys and arbitrary bytes."""
    assert encode(message("PING", "n1", pong=None)) == Frame(17, b"n1", bytes.fromhex("81a4706f6e67c0"))
    assert encode(message("PING", "", more=1, id=2)).payload == bytes.fromhex("82a2696402a46d6f726501")
    assert encode(message("PING", "", id=Raw(b"\xc1"))).payload == bytes.fromhex("81a26964c1")
    assert pack(Pairs([(1, 2), (1, 3)])) == bytes.fromhex("8201020103")
    assert pack([Ext(99, b"?"), Ext(3, [Raw(b"\xcc\x01")])]) == bytes.fromhex("92d4633fc7030391cc01")
    members = (Server("b", b""), "no server", Server("a", bytes(16)))
    assert encode(message("VOTE_REQUEST", "n1", members=members)).payload.endswith(
        bytes.fromhex("93 92a162c400") + pack("no server") + bytes.fromhex("92a161c410") + bytes(16)
    )


def test_encoding_nested_values_does_not_recurse() -> None:
    """The suite can encode a value that is nested far beyond the limit, in order to test a receiver."""
    value: Any = 1
    for _ in range(5_000):
        value = [Ext(3, value)]
    assert pack(value).startswith(b"\x91\xc8")


@examples()
@given(st.integers(-20, 140), VALUES | st.binary(max_size=20))
@example(EXT_TUPLE, [1, "x"])
@example(EXT_UUID, bytes(16))
@example(EXT_DATE, "2024-02-29")
def test_extension_body_round_trips_or_is_rejected(code: int, body: Any) -> None:
    """An accepted extension body encodes back to itself. Random bodies are rarely valid, but the
    examples are.
    """
    try:
        value = from_extension(code, body)
    except InvalidBodyError:
        return
    assert exact(to_extension(value)) == exact(Ext(code, body))


@pytest.mark.parametrize(
    "key",
    [Dataclass("a:B", {"x": 1}), EnumMember("a:C", (1,)), Ref("n1", "x"), Decimal("1E+3"), 2**64, (1, b"")],
)
def test_immutable_values_can_be_keys(key: Any) -> None:
    assert through_the_wire({key: True}) == {key: True}


@pytest.mark.parametrize("key", [[], {}, ([],), Dataclass("a:B", {"x": {}}), Ext(4, [])])
def test_mutable_values_cannot_be_keys(key: Any) -> None:
    """[VALUE-1] A key may not be or contain a list, map or set."""
    with pytest.raises(PayloadError, match="a key that neither is nor contains a list, map or set") as caught:
        through_the_wire(Pairs([(key, True)]))
    assert (caught.value.rule, caught.value.path) == ("VALUE-1", "message.(key 0)")
