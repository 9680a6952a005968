"""Wrong code: checkers must reject every line with an ignore, and no other.

Each ignore is the test: where a checker accepts the line, it reports the ignore as unused.
"""

from __future__ import annotations

from casty import (
    Actor,
    ActorRef,
    ActorSystem,
    Client,
    Context,
    DistributedActorSystem,
    Mailbox,
    ReplicatedActor,
    ReplicatedContext,
    Table,
    connect,
    connect_blocking,
)
from casty.testing import Probe
from casty.types import BlockingClient
from tests.typing.messages import Cache, Counter, Foreign, ForeignRequest, GetCount, Increment, ReadCount, Tally


async def spawning(system: ActorSystem) -> None:
    await system.spawn(Foreign)  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType]
    await system.spawn(lambda: Foreign())  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType]
    await system.spawn(Counter())  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType, reportCallIssue]
    await system.spawn(Counter, start="3")  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType]
    await system.spawn(Counter, strat=3)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue]
    await system.spawn(Cache[str, int], kind=str)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue]
    counter = await system.spawn(Counter)
    await counter.send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    made = await system.spawn(lambda: Counter(3))
    await made.send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


async def sending(counter: ActorRef[Increment | GetCount], increments: ActorRef[Increment]) -> None:
    await counter.send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await counter.send(Increment)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await increments.send(GetCount())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    wider: ActorRef[Increment | GetCount] = increments  # type: ignore[assignment]  # pyright: ignore[reportAssignmentType]
    await wider.send(GetCount())


async def asking(counter: ActorRef[Increment | GetCount]) -> None:
    await counter.ask(Foreign())  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
    await counter.ask(ForeignRequest())  # type: ignore[arg-type]  # pyright: ignore[reportCallIssue, reportArgumentType]
    text: str = await counter.ask(GetCount())  # type: ignore[assignment]  # pyright: ignore[reportAssignmentType]
    print(text, len(await counter.ask(GetCount())))  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


async def looking_up(system: ActorSystem) -> None:
    await system.lookup("counter", Foreign)  # type: ignore[arg-type]  # pyright: ignore[reportCallIssue, reportArgumentType]
    counter = await system.lookup("counter", Counter)
    await counter.send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


async def referring(system: DistributedActorSystem) -> None:
    counter = system.ref("counter", Counter, node="n2")
    system.ref("counter", Counter)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportCallIssue]
    system.ref("tally/1", Tally, node="n2")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportCallIssue]
    await system.ref("tally/1", Tally).send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await counter.send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


class Replying(Actor[GetCount | Increment]):
    mailbox = Mailbox(100, when_full="wail")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]

    async def receive(self, msg: GetCount | Increment, ctx: Context[GetCount | Increment]) -> None:
        match msg:
            case GetCount():
                ctx.reply("3", to=msg)  # type: ignore[misc]  # pyright: ignore[reportArgumentType]
            case Increment():
                ctx.reply(3, to=msg)  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType]


async def grouping(system: DistributedActorSystem, foreign: ActorRef[Foreign]) -> None:
    counters = system.group("counters", Counter)
    counters.join(foreign)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await counters.send_all(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    counters.by_key(1.5)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


async def replicating(system: DistributedActorSystem) -> None:
    system.replicate("tally", Counter)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    system.replicate("tally", Tally())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    tally = await system.lookup("tally/1", Tally)
    await tally.send(GetCount())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    text: str = await tally.ask(ReadCount())  # type: ignore[assignment]  # pyright: ignore[reportAssignmentType]
    print(text)
    await system.spawn(Tally)  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType]
    tally.observe(Increment())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    tally.observe(GetCount())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


class Waiting(ReplicatedActor[GetCount]):
    async def on_start(self) -> None: ...  # type: ignore[override, misc]  # pyright: ignore[reportIncompatibleMethodOverride]

    async def receive(self, msg: GetCount, ctx: ReplicatedContext[GetCount]) -> None:
        await ctx.ref("tally", Tally).ask(ReadCount())  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]
        await ctx.ref("tally", Tally).send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        await ctx.spawn(Counter)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]
        ctx.watch(ctx.self_ref)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]
        ctx.send_after(1.0, Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        Table[str, int]()["a"] = "b"  # type: ignore[assignment]  # pyright: ignore[reportArgumentType]


class NarrowReplica(ReplicatedActor[Increment | GetCount]):
    async def receive(self, msg: Increment, ctx: ReplicatedContext[Increment | GetCount]) -> None: ...  # type: ignore[override]  # pyright: ignore[reportIncompatibleMethodOverride]


class Child(Actor[Increment]):
    async def on_start(self) -> None:
        self.context.send_after(1.0, Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]

    async def receive(self, msg: Increment, ctx: Context[Increment]) -> None:
        await ctx.self_ref.send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        ctx.send_after(1.0, Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        await ctx.spawn(Foreign)  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType]


class NarrowReceive(Actor[Increment | GetCount]):
    async def receive(self, msg: Increment, ctx: Context[Increment | GetCount]) -> None: ...  # type: ignore[override]  # pyright: ignore[reportIncompatibleMethodOverride]


class OtherContext(Actor[Increment]):
    async def receive(self, msg: Increment, ctx: Context[Increment | GetCount]) -> None: ...  # type: ignore[override]  # pyright: ignore[reportIncompatibleMethodOverride]


class VagueOnError(Actor[Increment]):
    def on_error(self, exc: Exception) -> str: ...  # type: ignore[override, empty-body]  # pyright: ignore[reportIncompatibleMethodOverride]

    async def receive(self, msg: Increment, ctx: Context[Increment]) -> None: ...


class Unfinished(Actor[Increment]):
    pass


async def probing(probe: Probe[Increment]) -> None:
    await probe.expect(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


async def light_client(client: Client) -> str:
    connect(["a:1"], member=False)  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]
    client.ref("a", Foreign)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportCallIssue]
    client.ref("a", Counter)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportCallIssue]
    await client.ref("a", Tally).send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    return await client.ref("a", Tally).ask(ReadCount())  # type: ignore[return-value]  # pyright: ignore[reportReturnType]


def blocking_client(client: BlockingClient) -> str:
    connect_blocking(["a:1"], tls=True)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    client.ref("a", Counter)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportCallIssue]
    tally = client.ref("a", Tally)
    tally.send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    tally.ask(ForeignRequest())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportCallIssue]
    tally.observe(Increment())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    return tally.ask(ReadCount())  # type: ignore[return-value]  # pyright: ignore[reportReturnType]


unfinished = Unfinished()  # type: ignore[abstract]  # pyright: ignore[reportAbstractUsage]
