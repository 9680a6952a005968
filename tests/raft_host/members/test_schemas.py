"""`MemberSchemas` and `Schema`, without nodes."""

import enum
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID, uuid4

import pytest

from casty.errors import NotExecutedError, SerializationError
from casty.raft.types import ClusterId, Configuration, NodeId, ServerId, StoreId
from casty.raft_host.members.schemas import MemberSchemas
from casty.serialization.packing import pack
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.serialization.views import ActorTypes
from casty.wire.member_schema import BYTES_MAX, CALLBACK, STORE, Bits, ClassSchema, Fields, Schema, Values

N2, N3 = (ServerId(NodeId(name), StoreId(name.encode() * 8)) for name in ("n2", "n3"))
CLUSTER = Configuration(ClusterId(bytes(16)), (N2, N3))


@dataclass
class Pay:
    amount: int
    tags: list[str] = field(default_factory=list[str])
    key: UUID = field(default_factory=uuid4)

    class Kind(enum.StrEnum):
        CARD = "card"
        CASH = "cash"


class Rights(enum.Flag):
    READ = 1
    WRITE = 4


def apply(command: object) -> None:
    """Do nothing. Schemas are derived from the module of this apply callback."""


def registry() -> TypeRegistry:
    types = TypeRegistry()
    types.admit_commands(apply)
    types.register(Rights, "rights")
    return types


def compatibility(**schemas: Schema | None) -> tuple[MemberSchemas, Callable[[Any], object]]:
    """Return the `MemberSchemas` of a leader whose followers advertised `schemas`, and a command round trip."""
    types = registry()
    codec = ValueCodec(ActorTypes(types), CodecMode.COMMAND)
    made = MemberSchemas(lambda: Schema.of([CALLBACK, STORE], types.common_types()))
    made.follow(CLUSTER)
    for server in (N2, N3):
        if server.node_id in schemas:
            made.learn(server, schemas[server.node_id], 0)

    def check(command: Any) -> object:
        made.check_value(codec.encode(command))
        return codec.decode(codec.encode(command))

    return made, check


def test_a_schema_has_the_types_that_commands_may_hold() -> None:
    """PEER-16: A schema lists the types of the callback's package, including nested ones, and the registered
    types.
    """
    schema = Schema.of([""], registry().common_types())
    assert schema.types is not None
    assert schema.types["rights"] == Bits(5)
    assert schema.types[f"{__name__}:Pay"] == Fields(frozenset({"amount", "key"}), frozenset({"tags"}))
    assert schema.types[f"{__name__}:Pay.Kind"] == Values(frozenset({"card", "cash"}))
    assert "casty.raft.types:Configuration" not in schema.types
    assert Schema.decode(schema.encode()) == schema


def test_a_schema_that_is_too_long_is_sent_without_types() -> None:
    """PEER-16: The schema must fit in one frame together with the peer list."""
    types = {f"{at:050}": Bits(0) for at in range(BYTES_MAX // 50)}
    assert Schema.decode(Schema(frozenset({"a"}), types).encode()) == Schema(frozenset({"a"}), None)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"\x90",
        b"\x93\x90\x80\x01",
        b"\x92\x01\x80",
        b"\x92\x90\x81\xa1a\x90",
        pack([[], {"a": [[1, "b"], []]}]),
    ],
)
def test_an_invalid_schema_is_refused(data: bytes) -> None:
    """PEER-16: The sender of an invalid schema gets BAD_PAYLOAD."""
    with pytest.raises(ValueError, match="not a list of state machines"):
        Schema.decode(data)


def test_member_with_an_unknown_schema_blocks_no_command() -> None:
    """REQUEST-6: A member blocks no command if it is unknown, has no state yet, or advertises no schema or no
    types.
    """
    for schemas in ({}, {"n2": None}, {"n2": Schema(frozenset(), {})}, {"n3": Schema(frozenset({""}), None)}):
        _, check = compatibility(**schemas)
        assert check([Rights.READ, 1]) == [Rights.READ, 1]


def test_only_schemas_of_current_members_can_block_a_command() -> None:
    """REQUEST-6: A server that was removed or never added may run any version."""
    made, check = compatibility(n2=Schema(frozenset({""}), {}))
    with pytest.raises(
        SerializationError, match=r"this rights \(n2: no such type\).*register_type\(cls, 'rights'\)"
    ):
        check({Rights.READ: 1})
    made.follow(CLUSTER._replace(voters=(N3,)))
    check({Rights.READ: 1})


def test_member_with_replicated_actors_and_no_apply_callback_blocks_commands() -> None:
    """REQUEST-6: The leader refuses plain commands, because the first one would stop that member from
    applying the log.
    """
    classes = {"a": ClassSchema("A", None, frozenset(), migrates=False)}
    _, check = compatibility(
        n2=Schema(frozenset({STORE}), None, classes), n3=Schema(frozenset({STORE, CALLBACK}), None, classes)
    )
    with pytest.raises(NotExecutedError, match=r"no apply callback on n2$"):
        check(1)


@pytest.mark.parametrize("told", [None, Schema(frozenset({CALLBACK}), None)])
def test_member_without_a_store_blocks_batches_until_it_is_removed(told: Schema | None) -> None:
    """REQUEST-6: A member blocks batches even while it is down, but one that was never seen blocks nothing."""
    assert compatibility()[0].batch_refusal == ""
    made, _ = compatibility(n2=told, n3=Schema(frozenset({STORE}), None))
    made.keep([])
    assert made.batch_refusal == "replicated actors are not supported by n2"
    made.follow(CLUSTER._replace(voters=(N3,)))
    assert made.batch_refusal == ""


def test_schemas_of_disconnected_non_members_are_forgotten() -> None:
    """Only members' schemas are kept while they are down, so a peer cannot exhaust memory by inventing
    servers.
    """
    made, check = compatibility(n2=Schema(frozenset({""}), {}), n3=Schema(frozenset({""}), {}))
    made.follow(CLUSTER._replace(voters=(N3,)))
    made.keep([])
    made.follow(CLUSTER)
    with pytest.raises(SerializationError, match=r"\(n3: no such type\)"):
        check(Rights.READ)
