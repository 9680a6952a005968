"""Classes that move or change types while the store and old clients still use the previous version."""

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
from casty.replicated.store.keys import NAME_COLLISIONS
from casty.testing.cluster import Setup
from tests.replicated.inside import followers, stored
from tests.replicated.scripts import World

type Version = dict[str, Any]
"""An application version: its classes by wire name."""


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
    """An actor that stores its messages, enqueues those that are jobs, and replies with its contents."""

    def __init__(self) -> None:
        self.items: list[Any] = []
        self.counts = Table[Any, int]()

    async def receive(self, msg: Any, ctx: ReplicatedContext[Any]) -> None:
        if isinstance(msg, Job):
            ctx.enqueue(msg)
        elif isinstance(msg, Enum):
            self.counts[msg] = self.counts.get(msg, 0) + 1
            ctx.reply(self.counts[msg])
        elif msg is not None:
            self.items.append(msg.result if isinstance(msg, Done) else msg)
        ctx.reply(self.items)


def register(system: Client | DistributedActorSystem, classes: Version) -> None:
    for name, cls in classes.items():
        system.register_type(cls, name)


def program(classes: Version) -> Setup:
    def setup(system: DistributedActorSystem) -> None:
        register(system, classes)
        system.replicate("shelf", Shelf)

    return setup


async def start(world: World, classes: Version, **options: Any) -> None:
    await world.start(program(classes), trusted_modules=[], **options)
    await asyncio.sleep(5)


async def deploy(world: World, classes: Version, *nodes: str) -> None:
    await world.deploy(program(classes), *nodes)
    await asyncio.sleep(5)


def connect(world: World, classes: Version) -> Client:
    register(client := world.cluster.connect(trusted_modules=[]), classes)
    return client


async def ask(client: Client, message: object = None, key: str | None = None) -> Any:
    return await client.ref("shelf").ask(message, timeout=30, idempotency_key=key)


@pytest.mark.extended
async def test_a_moved_class_is_read_by_all_versions(world: World) -> None:
    """[ACTOR-94], [VALUE-10], [VALUE-11] The class is also read after a rollback, and recognized in a retry
    with an idempotency key.
    """
    old, new = version("a:Parcel", "a:Stage"), version("b:Parcel", "b:Stage", members="OPEN LOST PAID")
    await start(world, old)
    clients = [(connect(world, each), [cls for _, cls in sorted(each.items())]) for each in (old, new)]
    for count, classes in enumerate((old, new, old), 1):
        await deploy(world, classes)
        for client, (parcel, stage) in clients:
            value = {stage.PAID: parcel({stage.PAID})}
            assert await ask(client, value, "first") == [value]
            assert await ask(client, value, str(count)) == await ask(client) == [value] * (count + 1)


@pytest.mark.extended
async def test_classes_with_colliding_names_are_never_confused(world: World) -> None:
    """[ACTOR-94], [VALUE-11] The classes stay distinct for a client that has only one of them, and after one is
    removed.
    """
    await start(world, version("a:Parcel"), accept_unreadable=True)
    first, other = version("a:Parcel"), version("b:Parcel")
    await ask(client := connect(world, first), first["a:Parcel"](1))
    await deploy(world, first | other)
    with pytest.raises(ResultLostError, match="'b:Parcel' may be another class"):
        await ask(connect(world, other))
    await deploy(world, other)
    with pytest.raises(ActorFailedError, match=r"register_type\(cls, 'a:Parcel'\)"):
        await ask(client)
    await deploy(world, other | version("c:Parcel"))
    assert await ask(client, 2) == [first["a:Parcel"](1), 2], "one of them may still move"


async def test_leader_stores_name_collisions_when_its_first_class_is_registered(world: World) -> None:
    """[VALUE-11] Colliding class names are stored no later than the leader's first transaction."""
    await world.start(lambda system: register(system, version("a:Parcel", "b:Parcel")), trusted_modules=[])
    await asyncio.sleep(5)

    async def declare_and_ask(system: DistributedActorSystem) -> None:
        system.replicate("shelf", Shelf)
        await system.ref("shelf").ask(1)

    await world.cluster.run_on(leader := await world.cluster.leader(), declare_and_ask)
    assert NAME_COLLISIONS + b"Parcel" in stored(world.cluster.systems[leader], NAME_COLLISIONS)


@pytest.mark.extended
async def test_leader_stores_name_collisions_that_appear_later(world: World) -> None:
    """[VALUE-11]"""
    await start(world, version("a:Parcel"))
    system = world.cluster.systems[leader := await world.cluster.leader()]
    await asyncio.sleep(5)
    assert NAME_COLLISIONS + b"Parcel" not in stored(system, NAME_COLLISIONS)

    async def load(system: DistributedActorSystem) -> None:
        register(system, version("b:Parcel"))

    await world.cluster.run_on(leader, load)
    await asyncio.sleep(2)
    assert NAME_COLLISIONS + b"Parcel" in stored(system, NAME_COLLISIONS)


@pytest.mark.extended
async def test_old_and_new_workers_run_the_jobs_of_a_moved_class(world: World) -> None:
    """[ACTOR-94], [VALUE-11] This includes a job enqueued before its queue existed, and a class that gets its
    name late.
    """
    old, new = version("a:Post"), version("b:Post")
    await start(world, old)
    client, done = connect(world, old), list[int]()
    for members, workers in ((old, new), (new, old), (new, new), (old, old)):
        await deploy(world, members)
        ((name, job),) = workers.items()
        worker = connect(world, {"early:Name": job})
        worker.worker(job, lambda job, ctx: job.size)
        await asyncio.sleep(1)
        worker.register_type(job, name)
        await asyncio.sleep(1)
        await ask(client, old["a:Post"](len(done)))
        await asyncio.sleep(15)
        done.append(len(done))
        assert await ask(client) == done
        await worker.close()


@pytest.mark.extended
async def test_a_result_of_another_type_waits(world: World) -> None:
    """[ACTOR-61], [VALUE-12] A result that already had the wrong type for its worker is delivered without
    waiting.
    """
    await start(world, version("a:Post", result=str))
    client = connect(world, old := version("a:Post", result=int))
    client.worker(post := old["a:Post"], lambda job, ctx: job.size)
    for size in (b"loose", 1):
        await ask(client, post(size))
        await asyncio.sleep(5)
    assert await ask(client) == [b"loose"]
    assert "declare Job[Old | New]" in str(await world.operate("outbox"))
    await deploy(world, version("a:Post", result=int | str))
    assert await ask(client) == [b"loose", 1]


@pytest.mark.extended
async def test_leadership_moves_to_the_version_that_knows_a_new_enum_member(world: World) -> None:
    """[ACTOR-62], [ACTOR-94] The new version has also moved the enum to another module, and rows keyed by the
    enum
    are still found.
    """
    await start(world, version("a:Stage"))
    client = connect(world, own := version("a:Stage", members="OPEN PAID LOST"))
    assert await ask(client, own["a:Stage"].PAID) == 1
    node, _ = await followers(world.cluster)
    await deploy(world, version("b:Stage", members="OPEN PAID LOST"), node)
    assert await ask(client, own["a:Stage"].LOST) == 1
    assert await world.cluster.leader() == node
    assert await ask(client, own["a:Stage"].PAID) == 2
