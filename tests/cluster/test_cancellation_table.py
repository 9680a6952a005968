"""Checks the table in the cancellation reference, by canceling each call at every event loop iteration.

Each call has a scenario, which passes the call to `Trial.cancel` and then records what became of it.
"""

import asyncio
import inspect
import itertools
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import casty
import casty.types
from casty import Actor, ActorSystem, Context, DistributedActorSystem
from casty.testing import Cluster
from tests.support import run

PAGE = Path(casty.__file__).parent / "docs" / "reference" / "process.md"
SETTLE_SECONDS = 1.0
SEEDS = ["127.0.0.1:4000"]
NOT_SIMULATED = {"BlockingRef.ask_async", "BlockingRef.observe_async", "DistributedActorSystem.serve_http"}
"""These calls need real threads or sockets, so their rows cannot be checked in virtual time."""


def read_table() -> dict[str, tuple[str, str]]:
    """Return the columns "Takes effect" and "Releases" for each call."""
    table: dict[str, tuple[str, str]] = {}
    section = PAGE.read_text(encoding="utf-8").partition("\n## Cancellation\n")[2]
    for line in section.splitlines():
        if line.startswith("| `"):
            calls, effect, release = line.split("|")[1:4]
            for call in re.findall(r"`(.+?)`", calls):
                table[call] = effect.strip(), release.strip()
    return table


TABLE = read_table()

ALLOWED_OUTCOMES: dict[str, list[set[bool | None]]] = {
    "": [{None}],
    "yes": [{True}],
    "no": [{False}],
    "maybe": [{True}, {True, False}],
    "on return": [{True}],
    "later": [{False}, {True, False}],
}
"""For each word in the table, the sets of outcomes that a call's trials may have."""


@dataclass
class Trial:
    """One run of a scenario, in which `call` is canceled after `iteration` further loop iterations."""

    call: str
    iteration: int
    directory: Path
    was_canceled: bool = False
    took_effect: bool | None = None
    was_released_on_return: bool | None = None

    @property
    def method(self) -> str:
        return self.call.rpartition(".")[2]

    async def cancel(
        self, work: Callable[[], Awaitable[object]], is_released: Callable[[], bool] | None = None
    ) -> None:
        """Run `work`, cancel it unless it finishes first, and give background work time to finish."""

        async def call() -> None:
            try:
                await work()
            finally:
                if is_released is not None:
                    self.was_released_on_return = is_released()

        # Counting with `sleep(0)` would keep the loop busy, and so add thousands of empty iterations.
        loop: Any = asyncio.get_running_loop()
        iterate = loop._run_what_is_ready
        iterations = itertools.count()
        task = asyncio.create_task(call())

        def iterate_and_cancel() -> None:
            iterate()
            if next(iterations) == self.iteration:
                self.was_canceled = task.cancel()

        with patch.object(loop, "_run_what_is_ready", iterate_and_cancel):
            await asyncio.wait([task], timeout=60)
        assert task.done(), f"the call hangs in {self}"
        if not task.cancelled():
            task.result()
        assert task.cancelled() == self.was_canceled
        await asyncio.sleep(SETTLE_SECONDS)
        if self.was_canceled and is_released is not None:
            assert is_released(), f"never released in {self}"


type Scenario = Callable[[Trial], Coroutine[Any, Any, None]]
SCENARIOS: dict[str, Scenario] = {}


def scenario(*calls: str) -> Callable[[Scenario], Scenario]:
    def register(function: Scenario) -> Scenario:
        SCENARIOS.update(dict.fromkeys(calls, function))
        return function

    return register


class Worker(Actor[str]):
    """An actor that waits in every hook, and records its messages."""

    def __init__(self) -> None:
        self.is_running = False
        self.handled: list[str] = []

    async def on_start(self) -> None:
        await asyncio.sleep(0.001)
        self.is_running = True

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        await asyncio.sleep(0.01)
        self.handled.append(msg)
        ctx.reply(None)

    async def on_stop(self) -> None:
        await asyncio.sleep(0.001)
        self.is_running = False

    def is_stopped(self) -> bool:
        return not self.is_running


@dataclass(frozen=True)
class Total(casty.Query[int]):
    pass


class Counter(casty.ReplicatedActor[int | Total]):
    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int | Total, ctx: casty.ReplicatedContext[int | Total]) -> None:
        if isinstance(msg, int):
            self.total += msg
        ctx.reply(self.total)


def new_node(directory: Path | None = None) -> DistributedActorSystem:
    node = DistributedActorSystem("127.0.0.1", 4000, [], 1, node_id="n1", persistence_dir=directory)
    node.replicate("counter", Counter, changes=True)
    return node


@scenario("ActorRef.send", "ActorRef.ask")
async def message_to_full_mailbox(trial: Trial) -> None:
    worker = Worker()
    async with ActorSystem(mailbox_size=1) as system:
        ref = await system.spawn(lambda: worker)
        await ref.send("first")
        await ref.send("second")
        await trial.cancel(lambda: getattr(ref, trial.method)("canceled"))
        await ref.ask("last")
        assert worker.handled.count("canceled") <= 1
        trial.took_effect = "canceled" in worker.handled


@scenario("ActorRef.terminated")
async def wait_for_termination(trial: Trial) -> None:
    async with ActorSystem() as system:
        ref = await system.spawn(Worker)
        stopping = asyncio.create_task(system.stop(ref))
        await trial.cancel(ref.terminated)
        await stopping
        await ref.terminated()


@scenario("ActorSystem.spawn", "Context.spawn")
async def spawn(trial: Trial) -> None:
    parent = Worker()
    worker = Worker()
    async with ActorSystem() as system:
        await system.spawn(lambda: parent)
        spawner = parent.context if trial.call == "Context.spawn" else system
        await trial.cancel(lambda: spawner.spawn(lambda: worker, name="worker"), worker.is_stopped)
        trial.took_effect = worker.is_running
        if trial.was_canceled:
            await spawner.spawn(Worker, name="worker")


@scenario("ActorSystem.lookup")
async def remote_lookup(trial: Trial) -> None:
    async with new_node() as node, DistributedActorSystem("127.0.0.1", 0, SEEDS, member=False) as other:
        await node.spawn(Worker, name="worker")
        await trial.cancel(lambda: other.lookup("worker", timeout=10))
        await other.lookup("worker", timeout=10)


@scenario("ActorSystem.stop", "ActorSystem.shutdown")
async def stop(trial: Trial) -> None:
    worker = Worker()
    async with ActorSystem() as system:
        ref = await system.spawn(lambda: worker)
        await ref.send("queued")
        work = system.shutdown if trial.method == "shutdown" else lambda: system.stop(ref)
        await trial.cancel(work, worker.is_stopped)
        assert worker.handled == ["queued"]
        trial.took_effect = worker.is_stopped()


@scenario("Context.enter")
async def enter(trial: Trial) -> None:
    held = asyncio.Lock()

    @asynccontextmanager
    async def resource() -> AsyncGenerator[None]:
        async with held:
            await asyncio.sleep(0.001)
            yield

    worker = Worker()
    async with ActorSystem() as system:
        await system.spawn(lambda: worker)
        asyncio.get_running_loop().call_later(SETTLE_SECONDS / 2, worker.context.stop)
        await trial.cancel(lambda: worker.context.enter(resource()), lambda: not held.locked())


@scenario("Topic.publish")
async def publish(trial: Trial) -> None:
    async with (
        new_node() as node,
        DistributedActorSystem("127.0.0.1", 0, SEEDS, member=False) as other,
        node.topic("news", bytes).subscribe() as events,
    ):
        topic = other.topic("news", bytes)
        await trial.cancel(lambda: topic.publish(bytes(1_200_000)))  # enough to wait for the connection
        await topic.publish(b"last")
        trial.took_effect = await anext(events) != b"last"
        assert not trial.took_effect or await anext(events) == b"last"


@scenario("Topic.subscribe", "Topic.subscribe_actor", "Topic.present")
async def subscribe(trial: Trial) -> None:
    class Listener(Actor[object]):
        async def receive(self, msg: object, ctx: Context[object]) -> None:
            pass

    listener = Listener()
    async with new_node() as node, DistributedActorSystem("127.0.0.1", 0, SEEDS, member=False) as other:
        await other.spawn(lambda: listener)
        remote = node.topic("news", int)
        topic = other.topic("news", int)

        async def block() -> None:
            async with topic.subscribe(present_as="ann"):
                await asyncio.sleep(0.001)

        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "subscribe": block,
            "subscribe_actor": lambda: topic.subscribe_actor(listener.context, present_as="ann"),
            "present": topic.present,
        }
        await trial.cancel(calls[trial.method])
        assert await remote.present() == await topic.present()
        if trial.method != "present":
            trial.took_effect = "ann" in await topic.present()
        await block()


@scenario("async with ActorSystem")
async def local_block(trial: Trial) -> None:
    worker = Worker()

    async def work() -> None:
        async with ActorSystem() as system:
            await system.spawn(lambda: worker)

    await trial.cancel(work, worker.is_stopped)


@scenario("async with DistributedActorSystem", "DistributedActorSystem.serve", "embedded")
async def life_of_node(trial: Trial) -> None:
    worker = Worker()
    other_tasks = asyncio.all_tasks()

    class Stopper(Actor[DistributedActorSystem]):
        async def receive(self, msg: DistributedActorSystem, ctx: Context[DistributedActorSystem]) -> None:
            await asyncio.sleep(0.05)
            await msg.shutdown()

    def has_closed() -> bool:
        return worker.is_stopped() and asyncio.all_tasks() <= {*other_tasks, asyncio.current_task()}

    async def embed() -> None:
        async with casty.embedded(trial.directory, lambda system: system.spawn(lambda: worker)):
            pass

    async def block() -> None:
        async with node:
            await node.wait_ready()

    if trial.call == "embedded":
        await trial.cancel(embed, has_closed)
    else:
        node = new_node(trial.directory)
        await node.spawn(lambda: worker)
        if trial.method == "serve":
            stopper = await node.spawn(Stopper)
            await stopper.send(node)
        await trial.cancel(node.serve if trial.method == "serve" else block, has_closed)
    async with new_node(trial.directory) as reopened:
        await reopened.wait_ready()


@scenario("ReplicatedRef.send", "ReplicatedRef.ask")
async def replicated_message(trial: Trial) -> None:
    async with new_node(), casty.connect(SEEDS) as client:
        ref = client.ref("counter/1", Counter)
        await ref.ask(Total())
        returned = 0

        async def call_until_one_waits() -> None:
            nonlocal returned
            has_waited = asyncio.Event()
            asyncio.get_running_loop().call_soon(has_waited.set)
            while not has_waited.is_set():
                await getattr(ref, trial.method)(1)
                returned += 1

        await trial.cancel(call_until_one_waits)
        total = await ref.ask(Total())
        assert total in (returned, returned + 1)
        trial.took_effect = total > returned


@scenario("ReplicatedRef.observe", "ClusterHandle.keys", "ClusterHandle.changes")
async def read_stream(trial: Trial) -> None:
    async with new_node(), casty.connect(SEEDS) as client:
        ref = client.ref("counter/1", Counter)
        await ref.ask(1)
        streams: dict[str, Callable[[], AsyncGenerator[object]]] = {
            "observe": lambda: ref.observe(Total()),
            "keys": lambda: client.keys("counter"),
            "changes": lambda: client.changes("counter", Total()),
        }

        async def read() -> None:
            stream = streams[trial.method]()
            assert await anext(stream)
            await stream.aclose()

        await trial.cancel(read)
        await read()


@scenario("DistributedActorSystem.events")
async def read_events(trial: Trial) -> None:
    async with new_node() as node, DistributedActorSystem("127.0.0.1", 0, SEEDS, member=False):
        await trial.cancel(lambda: anext(node.events()))


@scenario("DistributedActorSystem.wait_ready", "Client.wait_ready", "DistributedActorSystem.read_barrier")
async def wait(trial: Trial) -> None:
    async with new_node() as node, casty.connect(SEEDS) as client:
        work = client.wait_ready if trial.call == "Client.wait_ready" else getattr(node, trial.method)
        await trial.cancel(work)
        await work()


@scenario("ClusterHandle.lease")
async def lease(trial: Trial) -> None:
    async with new_node() as node, casty.connect(SEEDS) as client:

        async def work() -> None:
            async with client.lease("lock", duration=60):
                await asyncio.sleep(0.001)

        await client.wait_ready()
        await trial.cancel(work)
        async with node.lease("lock", timeout=1):
            pass


@scenario("DistributedActorSystem.append_command", "DistributedActorSystem.create_snapshot")
async def write_log(trial: Trial) -> None:
    calls: list[str] = []

    def create() -> bytes:
        calls.append("create_snapshot")
        return b"state"

    node = new_node(trial.directory)
    node.set_apply_callback(calls.append)
    node.set_snapshot_callbacks(create, lambda data: None)
    async with node:
        await node.wait_ready()
        assert await node.append_command("first")
        if trial.method == "create_snapshot":
            await trial.cancel(node.create_snapshot)
        else:
            await trial.cancel(lambda: node.append_command("append_command"))
        assert calls.count(trial.method) <= 1
        trial.took_effect = trial.method in calls
        assert await node.append_command("last")
        assert await node.create_snapshot()


@scenario("ClusterHandle.execute", "ClusterHandle.commands")
async def use_log(trial: Trial) -> None:
    applied: list[str] = []
    node = new_node()
    node.set_apply_callback(applied.append, clients=True)
    async with node, casty.connect(SEEDS) as client:
        await client.execute("first")

        async def read() -> None:
            async with aclosing(client.commands(after=0)) as commands:
                assert (await anext(commands))[0] == "first"

        await trial.cancel(read if trial.method == "commands" else lambda: client.execute("execute"))
        await client.execute("last")
        await read()
        assert applied in (["first", "last"], ["first", "execute", "last"])
        if trial.method == "execute":
            trial.took_effect = "execute" in applied


@scenario("DistributedActorSystem.change_members", "DistributedActorSystem.transfer_leadership")
async def administer(trial: Trial) -> None:
    cluster = Cluster()
    system = await cluster.start(3)
    leader = await cluster.leader()
    follower = min(cluster.systems.keys() - {leader})
    if trial.method == "change_members":
        await trial.cancel(lambda: system.change_members(remove=[follower]))
        trial.took_effect = len(cluster.systems[leader].members) == 2
    else:
        await trial.cancel(lambda: system.transfer_leadership(follower))
        trial.took_effect = await cluster.leader() == follower


@scenario("DistributedActorSystem.resume_actors")
async def resume(trial: Trial) -> None:
    async with new_node() as node:
        await node.ref("counter/1", Counter).ask(1)
        before = node.commit_index
        await trial.cancel(node.resume_actors)
        trial.took_effect = node.commit_index > before
        await node.resume_actors()


@scenario("async with Client", "Client.close")
async def close_client(trial: Trial) -> None:
    async with new_node(), casty.connect(SEEDS) as client:
        ref = client.ref("counter/1", Counter)
        await ref.ask(1)

        async def block() -> None:
            async with client:
                await ref.ask(1)

        def has_closed() -> bool:
            closing = client._parts._closing
            return closing is not None and closing.done()

        if trial.method == "close":
            await trial.cancel(client.close, has_closed)
            trial.took_effect = has_closed()
        else:
            await trial.cancel(block, has_closed)


@pytest.mark.extended
@pytest.mark.slow_except(
    "ActorRef.*",
    "*.spawn",
    "*.stop",
    "*.shutdown",
    "*.enter",
    "*.serve",
    "*.append_command",
    "*.close",
    "*.lease",
    "ReplicatedRef.ask",
    "async with *",
)
@pytest.mark.parametrize("call", sorted(TABLE.keys() - NOT_SIMULATED))
def test_a_canceled_call_does_what_the_table_says(call: str, tmp_path: Path) -> None:
    effects: list[bool | None] = []
    releases: list[bool | None] = []
    for iteration in itertools.count():
        trial = Trial(call, iteration, tmp_path / str(iteration))
        run(SCENARIOS[call](trial))
        if not trial.was_canceled:
            break
        effects.append(trial.took_effect)
        releases.append(trial.was_released_on_return)

    assert effects, "the call finished before it could be canceled"
    effect, release = TABLE[call]
    assert set(effects) in ALLOWED_OUTCOMES[effect], effects
    assert set(releases) in ALLOWED_OUTCOMES[release], releases


def is_async(function: object) -> bool:
    """Return whether a function's result is meant for `await`, `async for` or `async with`."""
    if not inspect.isfunction(function):
        return False
    result = str(function.__annotations__.get("return"))
    return inspect.iscoroutinefunction(function) or bool(re.search("Async|Awaitable|Coroutine", result))


def test_the_table_lists_every_public_coroutine() -> None:
    public = {name: getattr(module, name) for module in (casty, casty.types) for name in module.__all__}
    missing = [name for name, value in public.items() if is_async(value) and name not in TABLE]
    for name, value in public.items():
        if not inspect.isclass(value) or value in (Actor, casty.ReplicatedActor):
            continue
        owners = [base.__name__ for base in value.__mro__]
        if value in (casty.Client, DistributedActorSystem):
            owners.append("ClusterHandle")
        for method, _ in inspect.getmembers(value, is_async):
            if method == "__aenter__" and f"async with {name}" not in TABLE:
                missing.append(f"async with {name}")
            if not method.startswith("_") and not any(f"{owner}.{method}" in TABLE for owner in owners):
                missing.append(f"{name}.{method}")
    assert missing == []
    assert TABLE.keys() == SCENARIOS.keys() | NOT_SIMULATED
