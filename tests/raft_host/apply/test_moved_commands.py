"""[VALUE-11] A command's class may move, but is never read as another class that only shares its name."""

from collections import deque
from dataclasses import astuple, make_dataclass
from enum import Enum
from importlib import import_module

import pytest

from casty import SerializationError
from casty.raft.types import Configuration, NodeId, ServerId
from casty.raft_host.members.schemas import MemberSchemas
from casty.serialization.command_moves import CommandCodec
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.testing import Cluster, Version
from casty.wire.member_schema import CALLBACK, FOLLOWS_MOVES, Schema


def created(module):
    return make_dataclass("Created", [("content", object)], frozen=True, module=f"shop.{module}")


def status(module):
    return Enum("Status", ["ACTIVE"], module=f"shop.{module}")


def types_of(*classes):
    types = TypeRegistry()
    for cls in classes:
        types.register(cls)
    return types


def codec_of(*classes):
    return CommandCodec(types_of(*classes), ValueCodec)


SHAPES = {
    "alone": lambda record: record,
    "many": lambda record: [record] * 100,
    "in a dict": lambda record: {"op": "put", "item": record},
    "in a key": lambda record: {(1, record): None},
    "in tuples": lambda record: ("put", (), (record,)),
    "in a set": lambda record: frozenset({record}),
    "in a deque": lambda record: deque([1, record]),
    "in a frozendict": lambda record: frozendict(item=record),
}
every_shape = pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)


@every_shape
def test_a_moved_class_and_a_moved_enum_are_followed(shape):
    old, old_status, new, new_status = created("orders"), status("orders"), created("events"), status("enums")
    data = codec_of(old, old_status).encode(shape(old(old_status.ACTIVE)))
    assert codec_of(new, new_status).decode_checked(data) == shape(new(new_status.ACTIVE))


@every_shape
def test_a_class_is_not_read_as_one_with_which_it_has_coexisted(shape):
    of_orders, of_users = created("orders"), created("users")
    data = codec_of(of_orders, of_users).encode(shape(of_users(1)))
    with pytest.raises(SerializationError, match=r"only shares its name; .*'shop.users:Created'\)"):
        codec_of(of_orders).decode_checked(data)


def test_an_enum_is_not_read_as_one_with_which_it_has_coexisted():
    record, of_orders, of_users = created("events"), status("orders"), status("users")
    data = codec_of(record, of_orders, of_users).encode(record(of_users.ACTIVE))
    with pytest.raises(SerializationError, match="only shares its name"):
        codec_of(record, of_orders).decode_checked(data)


def test_a_class_may_move_although_another_in_its_command_collides():
    old, new, of_orders, of_users = created("events"), created("facts"), status("orders"), status("users")
    data = codec_of(old, of_orders, of_users).encode(old(of_users.ACTIVE))
    assert codec_of(new, of_orders, of_users).decode_checked(data) == new(of_users.ACTIVE)


def test_a_move_is_not_followed_to_one_of_two_classes():
    old = created("events")
    with pytest.raises(SerializationError, match="only shares its name"):
        codec_of(created("orders"), created("users")).decode_checked(codec_of(old).encode(old(1)))


@every_shape
def test_a_command_that_lists_no_collisions_needs_the_old_name(shape):
    """The commands of Casty 2.0 have this form, and their writer may have had both classes."""
    old, new = created("users"), created("orders")
    data = ValueCodec(types_of(old), CodecMode.COMMAND).encode(shape(old(1)))
    types = types_of(new)
    codec = CommandCodec(types, ValueCodec)
    with pytest.raises(SerializationError, match=r"call register_type\(cls, 'shop.users:Created'\)"):
        codec.decode_checked(data)
    types.register(new, "shop.users:Created")
    assert codec.decode_checked(data) == shape(new(1))


def test_the_leader_foresees_which_members_follow_a_move():
    new = created("events")
    data = codec_of(new).encode(new(1))
    schemas = MemberSchemas(lambda: Schema.of([CALLBACK, FOLLOWS_MOVES], {"shop.events:Created": new}))
    member = ServerId(NodeId("n2"), bytes(16))
    schemas.follow(Configuration(bytes(16), (member,)))
    types = {"shop.orders:Created": created("orders")}
    schemas.learn(member, Schema.of([CALLBACK, FOLLOWS_MOVES], types), 1)
    schemas.check_value(data)
    schemas.learn(member, Schema.of([CALLBACK], types), 2)
    with pytest.raises(SerializationError, match="n2: no such type"):
        schemas.check_value(data)


CHAT = """
from chat.{module} import Post

posts = []

def apply(command: Post) -> None:
    posts.append(command)

def setup(system):
    system.set_apply_callback(apply)
"""
POST = "from dataclasses import dataclass\n@dataclass(frozen=True)\nclass Post:\n    text: str\n"


def version(folder, module, text=POST):
    (folder / "chat").mkdir(parents=True)
    (folder / "chat" / "__init__.py").write_text(CHAT.format(module=module))
    (folder / "chat" / f"{module}.py").write_text(text)
    return Version(folder, "chat:setup")


async def post(system):
    await system.append_command(import_module("chat").Post(system.node_id), forward=True)


async def read(system):
    await system.read_barrier()
    return [astuple(each) for each in import_module("chat").posts]


@pytest.mark.extended
async def test_every_member_appends_while_a_deploy_moves_the_class(tmp_path):
    cluster, new, nodes = Cluster(), version(tmp_path / "new", "commands"), ["n1", "n2", "n3"]
    await cluster.start(3, version(tmp_path / "old", "history"))
    for upgraded in nodes:
        await cluster.restart(upgraded, new)
        for node in nodes:
            await cluster.run_on(node, post)
    for node in nodes:
        assert await cluster.run_on(node, read) == [("n1",), ("n2",), ("n3",)] * 3


@pytest.mark.extended
@pytest.mark.parametrize("leader", ["n1", "n2"], ids=["new leader", "old leader"])
async def test_a_forwarded_command_keeps_its_senders_fields(tmp_path, leader):
    """[COMMIT-12] If an old leader dropped the new field, a later default would replace the sender's value."""
    cluster = Cluster()
    system = await cluster.start(3, version(tmp_path / "old", "model"))
    for node, language in (("n1", "en"), ("n3", "de")):
        model = f"{POST}    language: str = {language!r}\n"
        await cluster.restart(node, version(tmp_path / language, "model", model))
    await system.transfer_leadership(leader)
    await cluster.run_on("n1", post)
    await cluster.run_on("n3", post)
    for node in ("n1", "n3"):
        assert await cluster.run_on(node, read) == [("n1", "en"), ("n3", "de")]
    assert await cluster.run_on("n2", read) == [("n1",), ("n3",)]


REPORTS = """
from casty import ApplicationError
@dataclass(frozen=True)
class Posted:
    text: str
class Refused(ApplicationError):
    pass
def apply(command: Post) -> Posted:
    if not command.text:
        raise Refused
    return Posted(command.text)
def setup(system):
    system.set_apply_callback(apply, clients=True)
"""


@pytest.mark.extended
async def test_a_client_reads_a_result_and_a_rejection_whose_classes_have_moved(tmp_path):
    async def execute(system):
        old = import_module("chat.history")
        async with cluster.connect() as client:
            assert await client.execute(old.Post("hello")) == old.Posted("hello")
            with pytest.raises(old.Refused):
                await client.execute(old.Post(""))

    for module in ("history", "commands"):
        version(tmp_path / module, module, POST + REPORTS)
    cluster = Cluster()
    await cluster.start(1, Version(tmp_path / "commands", "chat.commands:setup"))
    await cluster.run_on(await cluster.add_node(Version(tmp_path / "history", "chat")), execute)
