"""`execute` and `commands`: checkers must infer the stated types, and reject the lines with an ignore."""

from typing import Any, assert_type

from casty import ActorSystem, Client, ClusterHandle, Context, DistributedActorSystem
from casty.types import BlockingClient, LogPosition, Stamp
from tests.typing.messages import GetCount, GetNames, Increment


async def on_a_node(system: DistributedActorSystem) -> None:
    assert_type(await system.execute(GetCount()), int)
    assert_type(await system.execute(GetNames(), timeout=None, idempotency_key="a"), list[str])
    assert_type(await system.execute(Increment()), Any)
    async for item in system.commands(after=system.last_applied):
        assert_type(item, tuple[Any, LogPosition])


async def on_a_client(client: Client, cluster: ClusterHandle) -> None:
    assert_type(await client.execute(GetCount()), int)
    assert_type(await client.execute(Increment()), Any)
    assert_type(await anext(client.commands(after=0)), tuple[Any, LogPosition])
    assert_type(await cluster.execute(GetCount()), int)


def on_a_blocking_client(client: BlockingClient) -> None:
    assert_type(client.execute(GetCount()), int)
    assert_type(client.execute(GetNames(), timeout=None, idempotency_key="a"), list[str])
    assert_type(client.execute(Increment()), Any)
    assert_type(next(client.commands(after=0)), tuple[Any, LogPosition])


async def in_an_actor(ctx: Context[str]) -> None:
    assert_type(await ctx.system.execute(GetCount()), int)


def with_a_stamp(system: DistributedActorSystem) -> None:
    def apply(command: GetCount, at: Stamp) -> int:
        assert_type(at.time, float)
        return assert_type(at.version, int)

    system.set_apply_callback(apply, version=2, clients=True, idempotency_seconds=60)


async def mistaken_results(
    system: DistributedActorSystem, client: Client, blocking: BlockingClient
) -> list[str]:
    first: str = await system.execute(GetCount())  # type: ignore[assignment]  # pyright: ignore[reportAssignmentType]
    second: str = await client.execute(GetCount())  # type: ignore[assignment]  # pyright: ignore[reportAssignmentType]
    third: str = blocking.execute(GetCount())  # type: ignore[assignment]  # pyright: ignore[reportAssignmentType]
    return [first, second, third]


async def mistaken_result_in_an_actor(ctx: Context[str]) -> str:
    return await ctx.system.execute(GetCount())  # type: ignore[return-value]  # pyright: ignore[reportReturnType]


async def without_a_cluster(system: ActorSystem) -> None:
    await system.execute(GetCount())  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]
