"""Ordinary and distributed actors whose messages and classes differ between application versions."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from functools import partial
from typing import Any

import pydantic
import pytest

from casty import Actor, Context, DistributedActorSystem, ResultLostError, SerializationError, UnknownTypeError
from casty.remote.collision_gossip import CollisionGossip
from casty.serialization.packing import pack
from casty.serialization.registry import TypeRegistry
from casty.serialization.relocation import MessageRelocations
from casty.serialization.value_codec import ValueCodec
from casty.serialization.views import ClientTypes
from casty.testing import Cluster
from casty.testing.cluster import Setup
from casty.types import Lease
from tests.replicated.upgrades.test_relocation import Shelf, Version, register, version

pytestmark = pytest.mark.extended


@dataclass
class MovedSettings:
    path: str


class Mirror(Actor[Any]):
    """An actor that answers a string with an instance of the class so named, and echoes other messages."""

    def __init__(self, key: str = "", lease: Lease | None = None, *, classes: Version) -> None:
        self._classes = classes

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        ctx.reply(self._classes[msg](1) if isinstance(msg, str) else msg)


def program(classes: Version, *, hosts: bool = False) -> Setup:
    async def setup(system: DistributedActorSystem) -> None:
        register(system, classes)
        if hosts:
            system.distribute("mirror", partial(Mirror, classes=classes))
            await system.spawn(partial(Mirror, classes=classes), name="plain")

    return setup


async def start(cluster: Cluster) -> None:
    """Start a single member, which has none of the application's classes."""
    await cluster.start(1, program({}), trusted_modules=[])


async def add(cluster: Cluster, classes: Version, *, hosts: bool = False) -> str:
    return await cluster.add_node(program(classes, hosts=hosts), trusted_modules=[])


async def ask(cluster: Cluster, node: str, address: str, message: object) -> Any:
    async def call(system: DistributedActorSystem) -> Any:
        ref = system.ref(address, Mirror) if "/" in address else await system.lookup(address, timeout=30)
        return await ref.ask(message, timeout=30)

    return await cluster.run_on(node, call)


both_kinds = pytest.mark.parametrize("address", ["plain", "mirror/1"])


@both_kinds
async def test_messages_and_replies_follow_moved_classes(cluster: Cluster, address: str) -> None:
    """[ACTOR-94], [VALUE-11] A message and its reply are decoded although their classes are in another module
    on the host.
    """
    await start(cluster)
    old = version("a:Parcel", "a:Stage")
    await add(cluster, version("b:Parcel", "b:Stage"), hosts=True)
    value = old["a:Parcel"](old["a:Stage"].PAID)
    assert await ask(cluster, await add(cluster, old), address, value) == value


async def test_relayed_calls_follow_moved_classes_but_not_collisions(cluster: Cluster) -> None:
    """[ACTOR-132], [VALUE-11] A client's calls work with a class that the host has moved to another module, but
    fail if the host has two classes of that name.

    The leader, which relays the calls, has none of the classes.
    """
    await start(cluster)
    await add(cluster, version("b:Parcel", "a:Post", "b:Post"), hosts=True)
    await asyncio.sleep(5)
    old = version("a:Parcel", "a:Post")
    async with cluster.connect(trusted_modules=[]) as client:
        for name, cls in old.items():
            client.register_type(cls, name)
        mirror = client.ref("mirror/1", Mirror)
        assert await mirror.ask(old["a:Parcel"](1)) == old["a:Parcel"](1)
        with pytest.raises(ResultLostError, match="may be another class"):
            await mirror.ask("b:Post")


@both_kinds
async def test_migrate_converts_fields_whose_names_or_types_differ(cluster: Cluster, address: str) -> None:
    """[ACTOR-94], [VALUE-3] A message class's `migrate` converts a received message whose fields have other
    names or types.

    If `migrate` raises, the call fails. A class without it refuses a renamed field, in a reply too.
    """
    await start(cluster)

    def order(*fields: Any, migrate: Callable[[Any], Any] | None = None) -> Any:
        return make_dataclass("Order", fields, namespace={"migrate": staticmethod(migrate)} if migrate else {})

    new = order(("count", int), migrate=lambda sent: {"count": int(sent.get("count") or sent["qty"]) + 100})
    await add(cluster, {"a:Order": new}, hosts=True)
    renamed = order(("qty", int, field(default=-1)))
    with pytest.raises(ResultLostError, match="a field appears to have been renamed"):
        await ask(cluster, await add(cluster, {"a:Order": renamed}), address, renamed(1))
    retyped = order("count")
    node = await add(cluster, {"a:Order": retyped})
    assert await ask(cluster, node, address, [retyped("2"), retyped(2)]) == [retyped(102), retyped(2)]
    with pytest.raises(SerializationError, match="a received a:Order cannot be read: migrate raised"):
        await ask(cluster, node, address, retyped("many"))


async def test_a_client_follows_moves_but_not_a_hosts_collision(cluster: Cluster) -> None:
    """[ACTOR-94], [VALUE-3], [VALUE-11] A client decodes a reply whose class has moved to another module,
    unless the host has two classes of that name.

    The leader has none of the classes.
    """
    await start(cluster)
    new_order = make_dataclass("Order", ["count"])
    old_order = make_dataclass("Order", [("qty", int, field(default=-1))])
    await add(cluster, version("b:Parcel", "a:Post", "b:Post") | {"b:Order": new_order}, hosts=True)
    async with cluster.connect(trusted_modules=[]) as client:
        register(client, old := version("a:Parcel", "a:Post") | {"a:Order": old_order})
        mirror = client.ref("mirror/1", Mirror)
        assert await mirror.ask(old["a:Parcel"](1), timeout=30) == old["a:Parcel"](1)
        with pytest.raises(ResultLostError, match="a field appears to have been renamed"):
            await mirror.ask("b:Order")
        with pytest.raises(ResultLostError, match="'a:Post' may be another class"):
            await mirror.ask("b:Post")


def test_a_moved_class_must_be_declared_before_a_client_may_send_it() -> None:
    """[CLIENT-7], [VALUE-11] A node accepts a moved class from a client only if the class is registered.

    The client names the class by its old module. That the node trusts the class is not enough.
    """
    old = make_dataclass("Settings", ["path"])
    sender = TypeRegistry()
    sender.register(old, "old:MovedSettings")
    data = ValueCodec(sender).encode(old("/"))
    types = TypeRegistry()
    types.trust(MovedSettings)
    codec = ValueCodec(ClientTypes(types), relocations=MessageRelocations(types, lambda name: ()))
    with pytest.raises(UnknownTypeError, match="MovedSettings' is not accepted from clients"):
        codec.decode(data)
    types.register(MovedSettings)
    assert codec.decode(data) == MovedSettings("/")


async def test_limits_for_clients_apply_after_migrate(cluster: Cluster) -> None:
    """[CLIENT-6] The limits on clients' values also apply to what a message class's `migrate` method returns.

    Here it turns a string into a `Decimal` with a huge exponent, which is refused. The sender is a non-member
    node without a certificate, which counts as a client.
    """
    await start(cluster)

    class New(pydantic.BaseModel):
        count: int

        @staticmethod
        def migrate(sent: dict[str, Any]) -> dict[str, Any]:
            return {"count": Decimal(sent["text"])}

    old = make_dataclass("Old", ["text"])
    await add(cluster, {"b:Order": New}, hosts=True)
    with pytest.raises(SerializationError, match="exponent"):
        await ask(cluster, await add(cluster, {"a:Order": old}), "plain", old("1E+9999"))


@both_kinds
async def test_a_senders_collision_arrives_before_its_message(cluster: Cluster, address: str) -> None:
    """[VALUE-11] If a sender loads a second class of the same name just before sending an instance of it, the
    receiver refuses the message instead of mistaking it for a moved class.
    """
    await start(cluster)
    await add(cluster, version("a:Parcel"), hosts=True)
    sender = await add(cluster, version("a:Parcel"))
    await ask(cluster, sender, address, 0)

    async def load_and_ask(system: DistributedActorSystem) -> None:
        ref = system.ref(address, Mirror) if "/" in address else await system.lookup(address)
        register(system, other := version("b:Parcel"))
        await ref.ask(other["b:Parcel"](1))

    with pytest.raises(UnknownTypeError, match="'a:Parcel' may be another class"):
        await cluster.run_on(sender, load_and_ask)


async def test_a_hosts_collision_outlives_every_process(cluster: Cluster) -> None:
    """[VALUE-11] The cluster remembers that a host had two classes of the same name, even after every node has
    restarted.

    Neither class is then mistaken for a moved version of the other.
    """
    await start(cluster)
    host = await add(cluster, version("a:Parcel", "b:Parcel"), hosts=True)
    await asyncio.sleep(5)
    await cluster.stop(host)
    await cluster.restart("n1")
    await add(cluster, version("a:Parcel"), hosts=True)
    caller = await add(cluster, other := version("b:Parcel"))
    with pytest.raises(UnknownTypeError, match="may be another class"):
        await ask(cluster, caller, "mirror/1", other["b:Parcel"](1))
    with pytest.raises(ResultLostError, match="may be another class"):
        await ask(cluster, caller, "mirror/1", "a:Parcel")


async def test_a_hosts_collision_does_not_make_stored_values_unreadable(cluster: Cluster) -> None:
    """[VALUE-11] A member reads stored values of a moved class, even if a non-member host has two classes of
    that name.
    """
    await start(cluster)

    async def deploy(classes: Version) -> None:
        def setup(system: DistributedActorSystem) -> None:
            register(system, classes)
            system.replicate("shelf", Shelf)

        await cluster.restart("n1", setup)

    await deploy(old := version("a:Parcel"))
    await cluster.run_on("n1", lambda system: system.ref("shelf").ask(old["a:Parcel"](1), timeout=30))
    await add(cluster, version("a:Parcel", "b:Parcel"), hosts=True)
    await asyncio.sleep(5)
    await deploy(new := version("b:Parcel"))
    items = await cluster.run_on("n1", lambda system: system.ref("shelf").ask(None, timeout=30))
    assert items == [new["b:Parcel"](1)]


@pytest.mark.parametrize("report", [None, b"", b"\xc1", pack([[]]), pack([[1, 2]]), pack([["a:B"] * 20_000])])
async def test_no_move_is_followed_if_the_senders_collisions_are_unknown(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, report: bytes | None
) -> None:
    """[VALUE-11] A message whose class has changed modules is refused unless the sender can rule out a mix-up.

    To do so, it must send a valid list of its classes that share a name, which Casty 0.5 does not. Classes that
    have not moved keep working.
    """
    await start(cluster)
    await add(cluster, version("a:Parcel", "a:Post"), hosts=True)
    await ask(cluster, "n1", "plain", 0)
    monkeypatch.setattr(CollisionGossip, "_current_report", lambda self: report)
    sender = await add(cluster, classes := version("a:Parcel", "b:Post"))
    assert await ask(cluster, sender, "plain", classes["a:Parcel"](1)) == classes["a:Parcel"](1)
    with pytest.raises(UnknownTypeError, match=f"cannot tell whether the class has moved: node {sender}"):
        await ask(cluster, sender, "plain", classes["b:Post"](1))


@pytest.mark.parametrize("has_coexisted", [False, True])
async def test_lookup_follows_a_moved_actor_class(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, has_coexisted: bool
) -> None:
    """[ACTOR-32], [VALUE-11] `lookup` accepts an actor whose class is in another module on the remote node.

    It raises TypeError if the caller has a class of that name in both modules. Because all nodes of a test
    share their classes, the test fakes the class name that the remote node reports.
    """
    await start(cluster)
    name = f"Desk{has_coexisted}"
    desks: list[Any] = [type(name, (Mirror,), {"__module__": "new"})]
    if has_coexisted:
        desks.append(type(name, (Mirror,), {"__module__": "old"}))
    monkeypatch.setattr("casty.remote.lookup.class_name", lambda cls: f"old:{name}")
    await add(cluster, {}, hosts=True)
    with pytest.raises(TypeError, match="not a tests"):
        await cluster.run_on("n1", lambda system: system.lookup("plain", Mirror))
    lookup = cluster.run_on("n1", lambda system: system.lookup("plain", desks[0]))
    if has_coexisted:
        with pytest.raises(TypeError, match=f"is a old:{name}, not a new:{name}"):
            await lookup
    else:
        assert (await lookup).address == "plain"
