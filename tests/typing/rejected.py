"""Invalid code: type checkers must reject exactly the lines that have an ignore comment.

Each ignore is the test: where a checker accepts the line, it reports the ignore as unused.
"""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import ClassVar, assert_never

from casty import (
    Actor,
    ActorRef,
    ActorSystem,
    Changed,
    Client,
    ClusterHandle,
    Context,
    Deleted,
    DistributedActorSystem,
    Done,
    Job,
    JobContext,
    JobHandle,
    Mailbox,
    ReplicatedActor,
    ReplicatedContext,
    Retry,
    Table,
    UpToDate,
    connect,
    connect_blocking,
    index,
)
from casty.testing import Probe
from casty.types import BlockingClient
from tests.typing.accepted import Article, application
from tests.typing.messages import (
    Book,
    Cache,
    Charge,
    Counter,
    Foreign,
    ForeignRequest,
    GetCount,
    Increment,
    Mail,
    ReadCount,
    Tally,
    book,
    charge,
)


async def using_the_log_without_a_cluster(system: ActorSystem) -> None:
    await system.append_command(1)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]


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
        await ctx.ref("tally", Tally).ask(ForeignRequest())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportCallIssue]
        len(await ctx.ref("tally", Tally).ask(ReadCount()))  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        ctx.ref("counter", Counter)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportCallIssue]
        ctx.enqueue(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        ctx.enqueue(Charge(1), key=7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        ctx.enqueue(Charge)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        ctx.send_at(datetime.now(UTC), Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        ctx.send_at(date(2027, 1, 1), msg)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        ctx.send_at(ctx.time, msg)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        ctx.send_after(datetime.now(UTC), msg)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        await ctx.ref("tally", Tally).send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        await ctx.spawn(Counter)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]
        ctx.watch(ctx.self_ref)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]
        ctx.send_after(1.0, Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        Table[str, int]()["a"] = "b"  # type: ignore[assignment]  # pyright: ignore[reportArgumentType]


@dataclass(frozen=True)
class Slow(Job[None]):
    timeout: float = 600  # type: ignore[misc]  # pyright: ignore[reportIncompatibleVariableOverride]
    max_attempts: ClassVar[str] = "8"  # type: ignore[assignment]  # pyright: ignore[reportIncompatibleVariableOverride]


class Limited(Job[None]):
    concurrency_per_key = 1.5  # type: ignore[assignment]  # pyright: ignore[reportAssignmentType]


def progress(handle: JobHandle, ctx: JobContext) -> None:
    len(handle.progress(str))  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    len(ctx.last_progress(str))  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    raise Retry(after="5")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


async def async_with_text(job: Charge, ctx: JobContext) -> str:
    return ""


def plain_with_text(job: Charge, ctx: JobContext) -> str:
    return ""


async def without_result(job: Charge, ctx: JobContext) -> int | None: ...


async def without_context(job: Charge) -> int:
    return 1


async def for_mail(job: Mail, ctx: JobContext) -> int:
    return 1


def working(system: DistributedActorSystem, client: Client, blocking: BlockingClient) -> None:
    system.worker(Charge, for_mail)  # type: ignore[misc]  # pyright: ignore[reportArgumentType]
    system.worker(Mail, for_mail)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    system.worker(Charge, async_with_text)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    system.worker(Charge, plain_with_text)  # type: ignore[misc]  # pyright: ignore[reportArgumentType]
    system.worker(Charge, without_result)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    system.worker(Charge, without_context)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    system.worker(Charge(1), charge)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    system.worker(Foreign, charge)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    client.worker(Charge, book)  # type: ignore[misc]  # pyright: ignore[reportArgumentType]
    client.worker(Book, charge)  # type: ignore[misc]  # pyright: ignore[reportArgumentType]
    client.worker(Charge, async_with_text)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    blocking.worker(Book, book)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]


def results(msg: Done[Charge | Book]) -> str:
    match msg:
        case Done(Charge() as job):
            return msg.result_of(job)  # type: ignore[return-value]  # pyright: ignore[reportReturnType]
        case _:
            return msg.result  # type: ignore[return-value]  # pyright: ignore[reportReturnType]


async def following(system: DistributedActorSystem, client: Client, blocking: BlockingClient) -> None:
    system.changes("tally", GetCount())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    client.changes("tally", Increment())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    blocking.changes("tally", ReadCount(), after=1)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    async for item in client.changes("tally", ReadCount()):
        match item:
            case Changed(_, count):
                len(count)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
            case Deleted() | UpToDate():
                pass
            case _:
                assert_never(item)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


async def repeating(client: Client, blocking: BlockingClient, counter: ActorRef[Increment]) -> None:
    await client.ref("a", Tally).ask(Increment(), idempotency_key=1)  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType, reportCallIssue]
    await client.ref("a", Tally).send(Increment(), idempotency_key=b"a")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    blocking.ref("a", Tally).send(Increment(), idempotency_key=1)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await counter.send(Increment(), idempotency_key="a")  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]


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
    await client.ref("a", Counter).send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await client.ref("a", Tally).send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    return await client.ref("a", Tally).ask(ReadCount())  # type: ignore[return-value]  # pyright: ignore[reportReturnType]


def blocking_client(client: BlockingClient) -> str:
    connect_blocking(["a:1"], tls=True)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    client.ref("a", Counter).send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    tally = client.ref("a", Tally)
    tally.send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    tally.ask(ForeignRequest())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportCallIssue]
    tally.observe(Increment())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    return tally.ask(ReadCount())  # type: ignore[return-value]  # pyright: ignore[reportReturnType]


async def distributed_actors(system: DistributedActorSystem) -> str:
    system.distribute("counter", Counter)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    system.distribute("tally", Tally)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    counter = system.ref("counter/a", Counter)
    await counter.send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    return await counter.ask(GetCount())  # type: ignore[return-value]  # pyright: ignore[reportReturnType]


async def cluster_handle(cluster: ClusterHandle, local: ActorSystem, blocking: BlockingClient) -> None:
    await application(local)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await application(blocking)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await cluster.ref("tally/a", Tally).send(Foreign())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    cluster.worker(Charge, book)  # type: ignore[misc]  # pyright: ignore[reportArgumentType]
    # These work on a node, but would fail once the application has become a client.
    cluster.ref("counter", Counter, node="n2")  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue]
    cluster.replicate("tally", Tally)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]


unfinished = Unfinished()  # type: ignore[abstract]  # pyright: ignore[reportAbstractUsage]


def indexes(ctx: ReplicatedContext[str], now: datetime) -> list[tuple[str, str]]:
    def bare_values(self: Article) -> list[str]:
        return []

    def extra_parameter(self: Article, tag: str) -> list[tuple[str]]:
        return []

    index(bare_values)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    index(extra_parameter)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    ctx.index("article", "by_tag")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    entries = ctx.index("article", Article.by_tag)
    entries.where(now)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    tagged = entries.where("python")
    tagged.range("a")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    tagged.page(1, after=("a", "key"))  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    return tagged.page(1)  # type: ignore[return-value]  # pyright: ignore[reportReturnType]
