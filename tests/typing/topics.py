"""Topics: checkers must infer the stated types, and reject the lines with an ignore."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import assert_type

from casty import ActorSystem, Context, DistributedActorSystem, Gap, Presence, Topic


@dataclass(frozen=True)
class Posted:
    text: str


@dataclass(frozen=True)
class Liked:
    count: int


type Activity = Posted | Liked


async def inferred(system: ActorSystem, node: DistributedActorSystem, ctx: Context[str]) -> None:
    topic = assert_type(system.topic("a", Posted), Topic[Posted])
    assert_type(node.topic("a", Posted | Liked), Topic[Posted | Liked])
    assert_type(ctx.system.topic("a", Activity), Topic[Activity])
    assert_type(system.topic("a", list[int]), Topic[list[int]])
    assert_type(await topic.present(), frozenset[str])
    await node.topic("a", Activity).publish(Liked(1))
    async with topic.subscribe(backlog=1) as events, topic.subscribe(present_as="ann") as named:
        assert_type(events, AsyncIterator[Posted | Gap])
        assert_type(named, AsyncIterator[Posted | Gap | Presence])


async def subscribed_actors(
    topic: Topic[Posted], exact: Context[Posted | Gap], wider: Context[Activity | Gap | Presence]
) -> None:
    await topic.subscribe_actor(exact)
    await topic.subscribe_actor(wider)
    await topic.subscribe_actor(wider, present_as="ann")
    topic.unsubscribe_actor(exact)


async def mistakes(
    topic: Topic[Posted], no_gap: Context[Posted], other: Context[Liked | Gap], unnamed: Context[Posted | Gap]
) -> None:
    await topic.publish(Liked(1))  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await topic.subscribe_actor(no_gap)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await topic.subscribe_actor(other)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await topic.subscribe_actor(unnamed, present_as="ann")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    async with topic.subscribe() as events:
        async for event in events:
            _: Posted = event  # type: ignore[assignment]  # pyright: ignore[reportAssignmentType]
