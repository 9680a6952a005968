"""Classes that move to another module, or change their types, while the store and old clients keep them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import make_dataclass
from enum import Enum
from typing import Any

import pytest

from casty import (
    ActorFailedError,
    Client,
    DistributedActorSystem,
    Done,
    Job,
    ReplicatedActor,
    ReplicatedContext,
    ResultLostError,
    Table,
)
from tests.replicated.inside import followers
from tests.replicated.scripts import World, in_world

type Version = dict[str, Any]
"""The classes of a program, by their names on the wire."""


def version(*names: str, members: str = "OPEN PAID", result: object = int) -> Version:
    job: Any = Job
    enum: Any = Enum
    makers: dict[str, Callable[[], Any]] = {
        "Parcel": lambda: make_dataclass("Local", ["size"], frozen=True),
        "Stage": lambda: enum("Local", members),
        "Post": lambda: make_dataclass("Local", ["size"], bases=(job[result],)),
    }
    classes = {name: makers[name.partition(":")[2]]() for name in names}
    for name, cls in classes.items():
        cls.__qualname__ = f"<locals>.{name}"
    return classes


class Shelf(ReplicatedActor[Any]):
    """Keeps its messages, enqueues jobs, and replies with all that it has."""

    def __init__(self) -> None:
        self.items: list[Any] = []
        self.counts = Table[Any, int]()

    async def receive(self, msg: Any, ctx: ReplicatedContext[Any]) -> None:
        if isinstance(msg, Job):
            ctx.enqueue(msg)  # pyright: ignore[reportUnknownArgumentType]
        elif isinstance(msg, Enum):
            self.counts[msg] = self.counts.get(msg, 0) + 1
            ctx.reply(self.counts[msg])
        elif msg is not None:
            self.items.append(msg.result if isinstance(msg, Done) else msg)
        ctx.reply(self.items)


def register(system: Client | DistributedActorSystem, classes: Version) -> None:
    for name, cls in classes.items():
        system.register_type(cls, name)


class Shop:
    def __init__(self, world: World) -> None:
        self.world = world
        self.versions: dict[str, Version] = {}

    def setup(self, system: DistributedActorSystem) -> None:
        register(system, self.versions[str(system.node_id)])
        system.replicate("shelf", Shelf)

    async def deploy(self, classes: Version) -> None:
        is_first = not self.versions
        self.versions = dict.fromkeys(("n1", "n2", "n3"), classes)
        if is_first:
            await self.world.start(self.setup, trusted_modules=[])
        for node in () if is_first else self.versions:
            await self.world.cluster.restart(node)
        await asyncio.sleep(5)

    async def deploy_one(self, classes: Version) -> str:
        """Gives one follower this version."""
        node = (await followers(self.world.cluster))[0]
        self.versions[node] = classes
        await self.world.cluster.restart(node)
        await asyncio.sleep(5)
        return node

    async def client(self, classes: Version) -> Client:
        register(client := self.world.cluster.connect(trusted_modules=[]), classes)
        return client


async def ask(client: Client, message: object = None, key: str | None = None) -> Any:
    return await client.ref("shelf").ask(message, timeout=30, idempotency_key=key)


@in_world
async def test_a_moved_class_is_read_by_all_versions(world: World) -> None:
    """[ACTOR-94], [VALUE-10], [VALUE-11]: also in a rollback, and as the repetition of a message with a key."""
    old, new = version("a:Parcel", "a:Stage"), version("b:Parcel", "b:Stage", members="OPEN LOST PAID")
    await (shop := Shop(world)).deploy(old)
    clients = [(await shop.client(each), [cls for _, cls in sorted(each.items())]) for each in (old, new)]
    for count, classes in enumerate((old, new, old), 1):
        await shop.deploy(classes)
        for client, (parcel, stage) in clients:
            value = {stage.PAID: parcel({stage.PAID})}
            assert await ask(client, value, "first") == [value]
            assert await ask(client, value, str(count)) == await ask(client) == [value] * (count + 1)


@in_world
async def test_namesakes_never_mean_each_other(world: World) -> None:
    """[ACTOR-94], [VALUE-11]: not for a client that has one of them, and not after one was removed."""
    await (shop := Shop(world)).deploy(version("a:Parcel"))
    first, other = version("a:Parcel"), version("b:Parcel")
    await ask(client := await shop.client(first), first["a:Parcel"](1))
    await shop.deploy(first | other)
    with pytest.raises(ResultLostError, match="'b:Parcel' may be another class"):
        await ask(await shop.client(other))
    await shop.deploy(other)
    with pytest.raises(ActorFailedError, match=r"register_type\(cls, 'a:Parcel'\)"):
        await ask(client)
    await shop.deploy(other | version("c:Parcel"))
    assert await ask(client, 2) == [first["a:Parcel"](1), 2], "one of them may still move"


@in_world
async def test_old_and_new_workers_run_the_jobs_of_a_moved_class(world: World) -> None:
    """[ACTOR-94], [VALUE-11]: also one that has waited before there was a queue, or gets its name late."""
    old, new = version("a:Post"), version("b:Post")
    await (shop := Shop(world)).deploy(old)
    client, done = await shop.client(old), list[int]()
    for members, workers in ((old, new), (new, old), (new, new), (old, old)):
        await shop.deploy(members)
        ((name, job),) = workers.items()
        worker = await shop.client({"early:Name": job})
        worker.worker(job, lambda job, ctx: job.size)
        await asyncio.sleep(1)
        worker.register_type(job, name)
        await asyncio.sleep(1)
        await ask(client, old["a:Post"](len(done)))
        await asyncio.sleep(15)
        done.append(len(done))
        assert await ask(client) == done
        await worker.close()


@in_world
async def test_a_result_of_another_type_waits(world: World) -> None:
    """[ACTOR-61], [VALUE-12]: but not one that had the wrong type for its worker, too."""
    await (shop := Shop(world)).deploy(version("a:Post", result=str))
    client = await shop.client(old := version("a:Post", result=int))
    client.worker(post := old["a:Post"], lambda job, ctx: job.size)
    for size in (b"loose", 1):
        await ask(client, post(size))
        await asyncio.sleep(5)
    assert await ask(client) == [b"loose"]
    assert "declare Job[Old | New]" in str(await world.operate("outbox"))
    await shop.deploy(version("a:Post", result=int | str))
    assert await ask(client) == [b"loose", 1]


@in_world
async def test_the_version_leads_whose_moved_enum_has_the_member(world: World) -> None:
    """[ACTOR-62], [ACTOR-94]: the keys of a table keep their rows, too."""
    await (shop := Shop(world)).deploy(version("a:Stage"))
    client = await shop.client(own := version("a:Stage", members="OPEN PAID LOST"))
    assert await ask(client, own["a:Stage"].PAID) == 1
    node = await shop.deploy_one(version("b:Stage", members="OPEN PAID LOST"))
    assert await ask(client, own["a:Stage"].LOST) == 1
    assert await world.cluster.leader() == node
    assert await ask(client, own["a:Stage"].PAID) == 2
