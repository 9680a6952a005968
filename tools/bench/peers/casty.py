"""The benchmark adapter for Casty, which runs on this checkout or on the one given by `--baseline`."""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from child import Child

from bench.counters import CLIENTS, KEYS, OBSERVERS, Counters
from bench.payloads import (
    Order,
    Statement,
    User,
    echoing,
    make_document,
    make_orders,
    make_statement,
    make_users,
)
from bench.worker import (
    Cluster,
    CpuTimes,
    Dispatcher,
    Options,
    Roles,
    Sample,
    Worker,
    ask,
    repeated,
    start_worker,
)
from bench.worker import Request as WorkRequest
from casty import (
    TLS,
    Actor,
    ActorRef,
    ActorSystem,
    Context,
    DistributedActorSystem,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    connect,
)


class Counter(Actor[int]):
    """A local actor that counts non-negative messages, and replies to a negative one with the count."""

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        if msg < 0:
            ctx.reply(self.count)
        else:
            self.count += 1


@dataclass(frozen=True)
class Add(Request[int]):
    """A request to increment a counter and return its new total."""

    amount: int


@dataclass(frozen=True)
class Total(Query[int]):
    """A query for a counter's total."""


class KeyedCounter(ReplicatedActor[Add | Total]):
    """The replicated counter used by the `client` group."""

    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: Add | Total, ctx: ReplicatedContext[Add | Total]) -> None:
        if isinstance(msg, Add):
            self.total += msg.amount
        ctx.reply(self.total)


@asynccontextmanager
async def connected(members: list[Child], keys: int, options: Options) -> AsyncIterator[list[Any]]:
    """Connect a new client to the cluster, and yield its references to the first `keys` counters."""
    async with connect([each.listen for each in members], tls=certificates(options)) as client:
        yield [client.ref(f"c/k{key}", KeyedCounter) for key in range(keys)]


@asynccontextmanager
async def client(options: Options) -> AsyncIterator[Counters]:
    async with cluster("host", options) as members, AsyncExitStack() as stack:
        await roles_of(members)
        refs, *free = [
            await stack.enter_async_context(connected(members, KEYS, options)) for _ in range(1 + CLIENTS)
        ]

        async def add_alone(key: int) -> None:
            own = free.pop()
            await own[key].ask(Add(1))
            free.append(own)

        yield Counters(
            lambda key: refs[key].ask(Add(1)),
            lambda key: refs[key].ask(Total()),
            lambda: roles_of(members),
            add_alone,
        )


@asynccontextmanager
async def observers(options: Options) -> AsyncIterator[Worker]:
    """Set up a workload in which each operation increments a counter and waits until every observer sees it.

    The observers are spread over `CLIENTS` connections.
    """
    async with cluster("host", options) as members, AsyncExitStack() as stack:
        await roles_of(members)
        refs = [(await stack.enter_async_context(connected(members, 1, options)))[0] for _ in range(CLIENTS)]
        seen: asyncio.Queue[int] = asyncio.Queue()

        async def observe(number: int) -> None:
            async for total in refs[number % CLIENTS].observe(Total()):
                seen.put_nowait(total)

        async def expect(total: int) -> None:
            for _ in range(OBSERVERS):
                if (found := await seen.get()) != total:
                    raise RuntimeError(f"an observer has seen {found}; expected {total}")

        async def change() -> None:
            await expect(await refs[0].ask(Add(1)))

        for number in range(OBSERVERS):
            stack.callback(asyncio.create_task(observe(number)).cancel)
        await expect(0)
        yield Worker({"observe": repeated(change)}, others=await roles_of(members), role="client")


@asynccontextmanager
async def idle(options: Options) -> AsyncIterator[Worker]:
    """Set up a workload that only keeps many clients open. Each makes one call first, to connect to
    the leader.
    """
    async with cluster("host", options) as members, AsyncExitStack() as stack:
        await roles_of(members)
        for _ in range(options["clients"]):
            [counter] = await stack.enter_async_context(connected(members, 1, options))
            await counter.ask(Add(1))
        yield Worker({"idle": lambda _: asyncio.sleep(0.5)}, others=await roles_of(members))


def host(options: Options, number: int, seeds: list[str]) -> AbstractAsyncContextManager[Worker]:
    return hosting({"c": KeyedCounter}, options, number, seeds)


@asynccontextmanager
async def hosting(
    kinds: Mapping[str, type[ReplicatedActor[Any]]], options: Options, number: int, seeds: list[str]
) -> AsyncIterator[Worker]:
    """Run a cluster member that hosts the given actor types. Its only workload, "lead", probes for
    leadership.
    """
    with tempfile.TemporaryDirectory() as folder:
        node = node_of(options, number, seeds, folder)
        for name, kind in kinds.items():
            node.replicate(name, kind)
        async with node:
            yield Worker(
                {"lead": lambda _: asyncio.sleep(0)}, str(node.listen), is_leader=lambda: node.is_leader
            )


async def roles_of(hosts: list[Child]) -> Roles:
    """Wait until one of the members is the leader, and return their process ids by role."""
    while True:
        for each in hosts:
            if await ask(each, {"work": "lead", "batch": 1, "in_flight": 1, "seconds": 0}):
                return {"leader": [each.pid], "follower": [other.pid for other in hosts if other is not each]}
        await asyncio.sleep(0.1)


@asynccontextmanager
async def local(options: Options) -> AsyncIterator[Worker]:
    async with ActorSystem() as system:
        counter = await system.spawn(Counter)

        async def spawn(count: int) -> None:
            for _ in range(count):
                fresh = await system.spawn(Counter)
                await fresh.ask(-1)
                await system.stop(fresh)

        yield Worker({"send": sending(counter), "ask": asking(counter), "spawn": spawn})


def sending(counter: ActorRef[int]) -> Any:
    async def work(count: int) -> None:
        for number in range(count):
            await counter.send(number)
        await counter.ask(-1)

    return work


def asking(counter: ActorRef[int]) -> Any:
    async def work(count: int) -> None:
        for _ in range(count):
            await counter.ask(-1)

    return work


@asynccontextmanager
async def remote(options: Options) -> AsyncIterator[Worker]:
    async with (
        await start_worker("casty", "server", options) as server,
        DistributedActorSystem(
            "127.0.0.1", 0, [server.listen], 1, node_id="b", member=False, tls=certificates(options)
        ) as node,
    ):
        counter = await node.lookup("counter", Counter, timeout=10)
        yield Worker({"ask": asking(counter)}, others={"server": [server.pid]})


@asynccontextmanager
async def server(options: Options) -> AsyncIterator[Worker]:
    async with DistributedActorSystem(
        "127.0.0.1", 0, [], 1, node_id="a", member=False, tls=certificates(options)
    ) as node:
        await node.spawn(Counter, name="counter")
        yield Worker(ready=str(node.listen))


class Echo(Actor[dict[str, Any] | list[Order] | list[User] | Statement]):
    """An actor that replies with its message."""

    async def receive(self, msg: object, ctx: Context[Any]) -> None:
        ctx.reply(msg)


@asynccontextmanager
async def echo(options: Options) -> AsyncIterator[Worker]:
    """Set up the workloads that echo large messages between two members."""
    async with (
        await start_worker("casty", "echo_server", options) as server,
        DistributedActorSystem(
            "127.0.0.1", 0, [server.listen], 2, node_id="b", tls=certificates(options)
        ) as node,
    ):
        actor: ActorRef[Any] = await node.lookup("echo", Echo, timeout=10)
        await node.wait_ready()
        workloads = {
            "document": await echoing(actor.ask, make_document()),
            "dataclasses": await echoing(actor.ask, make_orders()),
            "models": await echoing(actor.ask, make_users()),
            "validators": await echoing(actor.ask, make_statement()),
        }
        yield Worker(workloads, others={"server": [server.pid]})


@asynccontextmanager
async def echo_server(options: Options) -> AsyncIterator[Worker]:
    async with DistributedActorSystem("127.0.0.1", 0, [], 2, node_id="a", tls=certificates(options)) as node:
        await node.spawn(Echo, name="echo")
        yield Worker(ready=str(node.listen))


@dataclass
class Follower:
    """A benchmark target that runs workloads on one follower, and adds the other members' CPU time."""

    members: list[Child]
    ready: str = "ready"

    async def measure(self, request: WorkRequest) -> Sample | None:
        roles = await roles_of(self.members)
        caller, *others = (each for each in self.members if each.pid in roles["follower"])
        cpu = CpuTimes({"leader": roles["leader"], "follower": [each.pid for each in others]})
        sample = await ask(caller, request)
        if sample is not None:
            sample["cpu"] |= cpu.spent()
        return sample


@asynccontextmanager
async def log(options: Options) -> AsyncIterator[Dispatcher]:
    async with cluster("member", options) as members:
        leader = Cluster(members)
        yield Dispatcher({"execute": leader, "append": leader, "forward": Follower(members)})


@asynccontextmanager
async def cluster(role: str, options: Options, module: str = "casty") -> AsyncIterator[list[Child]]:
    async with AsyncExitStack() as stack:
        seeds: list[str] = []
        members = []
        for number in range(options["nodes"]):
            member = await start_worker(module, role, options, number=number, seeds=seeds[:1])
            members.append(await stack.enter_async_context(member))
            seeds.append(member.listen)
        yield members


def node_of(options: Options, number: int, seeds: list[str], folder: str) -> DistributedActorSystem:
    return DistributedActorSystem(
        "127.0.0.1",
        0,
        seeds,
        options["nodes"],
        node_id=f"n{number}",
        persistence_dir=folder,
        tls=certificates(options),
    )


@asynccontextmanager
async def member(options: Options, number: int, seeds: list[str]) -> AsyncIterator[Dispatcher]:
    command = options["command"]
    with tempfile.TemporaryDirectory() as folder:
        async with node_of(options, number, seeds, folder) as node:
            node.set_apply_callback(lambda command: None)

            async def execute(count: int) -> None:
                for _ in range(count):
                    await node.execute(command)

            async def append(count: int) -> None:
                for _ in range(count):
                    if not await node.append_command(command):
                        raise RuntimeError("leadership was lost")

            async def forward(count: int) -> None:
                for _ in range(count):
                    await node.append_command(command, forward=True)

            as_leader = Worker(
                {"execute": execute, "append": append, "lead": lambda _: asyncio.sleep(0)},
                role="leader",
                is_leader=lambda: node.is_leader,
            )
            as_follower = Worker({"forward": forward})
            workers = dict.fromkeys(("execute", "append", "lead"), as_leader) | {"forward": as_follower}
            yield Dispatcher(workers, ready=str(node.listen))


def certificates(options: Options) -> TLS | None:
    folder = options["tls"]
    return TLS(f"{folder}/n1.pem", f"{folder}/n1.pem", f"{folder}/authority.pem") if folder else None
