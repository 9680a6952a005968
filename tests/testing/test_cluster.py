"""Tests of `Cluster`, with which a user's test kills, restarts and partitions nodes in virtual time."""

import asyncio
import gc
import inspect
import os
import subprocess
import sys
from collections.abc import AsyncGenerator, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any

import pytest

from casty import (
    Actor,
    Context,
    DistributedActorSystem,
    HandshakeError,
    Job,
    JobContext,
    NotExecutedError,
    ReplicatedActor,
    ReplicatedContext,
    SystemStoppedError,
    connect,
)
from casty.base import platform
from casty.testing import Cluster, Probe, run
from tests.replicated.inside import pause
from tests.support import ROOT
from tests.support.actors import Total

request = ContextVar("request", default=0)


class Greeter(Actor[str]):
    def __init__(self, node: str) -> None:
        self._node = node

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        ctx.reply(f"{msg} from {self._node}")


async def prepare(system: DistributedActorSystem) -> None:
    system.replicate("total", Total)
    await system.spawn(Greeter, name=f"greeter-{system.node_id}", node=str(system.node_id))


@pytest.mark.extended
async def test_replicated_state_survives_killing_and_restarting_the_leader(cluster: Cluster) -> None:
    system = await cluster.start(3, prepare)
    assert await system.ref("total").ask(1) == 1
    first = await cluster.leader()
    await cluster.kill(first)
    assert sorted(cluster.systems) == sorted({"n1", "n2", "n3"} - {first})
    assert await system.ref("total").ask(2) == 3
    second = await cluster.leader()
    assert second != first
    await cluster.restart(first)
    await cluster.kill(second)
    assert await system.ref("total").ask(3) == 6


@pytest.mark.extended
async def test_a_partition_lasts_until_it_is_healed(cluster: Cluster) -> None:
    system = await cluster.start(3, prepare)
    leader = await cluster.leader()
    cluster.partition({leader}, {"n1", "n2", "n3"} - {leader})
    assert await system.ref("total").ask(1) == 1
    assert await cluster.leader() != leader
    behind = cluster.systems[leader].last_applied
    cluster.heal()
    await cluster.run_on(leader, lambda node: node.read_barrier())
    assert cluster.systems[leader].last_applied > behind


@pytest.mark.extended
async def test_the_test_can_use_actors_on_all_nodes(cluster: Cluster) -> None:
    system = await cluster.start(2, prepare)
    greeter = await system.lookup("greeter-n2", Greeter)
    assert await greeter.ask("hello") == "hello from n2"
    probe = Probe[str]()
    await system.spawn(lambda: probe)
    probe.watch(greeter)
    await cluster.kill("n2")
    assert (await probe.expect_terminated(greeter, timeout=30)).reason == "unreachable"


@pytest.mark.extended
async def test_a_client_follows_the_leader(cluster: Cluster) -> None:
    """A client uses the cluster's name by default, and the test does not have to close it."""
    await cluster.start(3, prepare, cluster="shop")
    async with cluster.connect(cluster="another") as stranger:
        with pytest.raises(HandshakeError):
            await stranger.wait_ready(10)
    client = cluster.connect()
    assert await client.ref("total").ask(1) == 1
    await cluster.kill(await cluster.leader())
    assert await client.ref("total").ask(2) == 3
    assert client.leader_id == await cluster.leader()


async def test_run_on_returns_the_result_or_raises_the_error_of_the_call(cluster: Cluster) -> None:
    await cluster.start(1, prepare)
    assert await cluster.run_on("n1", lambda node: node.create_snapshot()) is True
    with pytest.raises(ValueError, match="there is no node 'n2'; the nodes are n1"):
        await cluster.run_on("n2", lambda node: node.create_snapshot())

    async def fail(node: DistributedActorSystem) -> None:
        raise KeyError(str(node.node_id))

    with pytest.raises(KeyError, match="n1"):
        await cluster.run_on("n1", fail)
    waiting = asyncio.create_task(cluster.run_on("n1", lambda node: asyncio.sleep(1e6)))
    await asyncio.sleep(1)
    await cluster.kill("n1")
    with pytest.raises(SystemStoppedError, match="node n1 has stopped"):
        await waiting
    with pytest.raises(ValueError, match="node 'n1' is not running; restart it first"):
        await cluster.run_on("n1", fail)


async def test_calls_on_a_node_do_not_share_context_variables(cluster: Cluster) -> None:
    """Each `run_on` call has its own context, like a separate web request."""
    await cluster.start(1)

    async def handle_1(node: DistributedActorSystem) -> tuple[int, int]:
        before = request.get()
        request.set(1)
        await asyncio.sleep(1)
        return before, request.get()

    async def handle_2(node: DistributedActorSystem) -> int:
        request.set(2)
        await asyncio.sleep(0.5)
        return request.get()

    first, second = await asyncio.gather(cluster.run_on("n1", handle_1), cluster.run_on("n1", handle_2))
    assert (first, second) == ((0, 1), 2)


async def test_system_returned_by_start_shares_the_cluster_name_and_context_options(cluster: Cluster) -> None:
    class Reader(Actor[str]):
        async def receive(self, msg: str, ctx: Context[str]) -> None:
            ctx.reply(request.get())

    async def spawn(system: DistributedActorSystem) -> None:
        await system.spawn(Reader, name="reader")

    system = await cluster.start(1, spawn, cluster="shop", context=[request])
    request.set(7)
    assert await (await system.lookup("reader")).ask("which request?") == 7


@pytest.mark.extended
async def test_no_leader_is_elected_without_a_majority(cluster: Cluster) -> None:
    await cluster.start(3)
    await cluster.kill("n1")
    await cluster.kill("n2")
    with pytest.raises(TimeoutError, match="after 60 s of virtual time waiting for a leader"):
        await cluster.leader()


def test_a_node_that_cannot_start_fails_the_test() -> None:
    def fail(system: DistributedActorSystem) -> None:
        raise KeyError(str(system.node_id))

    async def main() -> None:
        await Cluster().start(3, fail)

    with pytest.raises(KeyError, match="n1") as caught:
        run(main)
    assert caught.value.__notes__ == ["node n1 crashed with this error"]


def test_a_wrong_option_fails_the_test() -> None:
    """A bad option fails the test immediately, rather than through a timeout."""

    async def main() -> None:
        await Cluster().start(3, heartbeat=1.0)

    with pytest.raises(TypeError, match="unexpected keyword argument 'heartbeat'"):
        run(main)


@pytest.mark.real_time
async def test_a_cluster_needs_virtual_time() -> None:
    with pytest.raises(RuntimeError, match=r"needs virtual time: start it inside casty\.testing\.run\(\)"):
        await Cluster().start()
    with pytest.raises(RuntimeError, match=r"await cluster\.start\(\) first"):
        Cluster().heal()


async def test_a_cluster_starts_once(cluster: Cluster) -> None:
    await cluster.start(1)
    with pytest.raises(RuntimeError, match="create another Cluster"):
        await cluster.start(1)
    await Cluster().start(1)


HISTORY = """
import asyncio
from casty.testing import Cluster, run
from tests.testing.test_cluster import prepare

async def main():
    cluster = Cluster()
    system = await cluster.start(3, prepare)
    for number in range(3):
        leader = await cluster.leader()
        await cluster.kill(leader)
        await system.ref("total").ask(number, timeout=60)
        await cluster.restart(leader)
        print(leader, asyncio.get_running_loop().time())

run(main, seed=7)
"""


@pytest.mark.slow
def test_same_seed_gives_the_same_history() -> None:
    """The history is the same in two processes with different hash seeds and memory addresses."""
    first, second = (
        subprocess.run(
            [sys.executable, "-c", HISTORY],
            env=os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    )
    assert first == second != ""


async def test_killing_a_node_runs_no_cleanup_before_the_test_ends(cluster: Cluster) -> None:
    """As with SIGKILL. Leaving the cleanup to the garbage collector would make runs irreproducible."""
    ended: list[str] = []

    async def wait() -> None:
        try:
            await asyncio.sleep(1e6)
        finally:
            ended.append("inner")

    async def numbers() -> AsyncGenerator[int]:
        try:
            await wait()
            yield 1
        finally:
            ended.append("generator")

    await cluster.start(1)
    waiting = asyncio.create_task(cluster.run_on("n1", lambda node: anext(generator)))
    generator = numbers()
    await asyncio.sleep(1)
    await cluster.kill("n1")
    with pytest.raises(SystemStoppedError):
        await waiting
    gc.collect(0)
    assert ended == []
    cluster.computers.end()
    assert ended == ["inner", "generator"]


async def test_killing_a_node_runs_no_cleanup_in_its_threads(cluster: Cluster) -> None:
    steps: list[str] = []

    def export() -> None:
        try:
            steps.append("locked")
            platform.current().event().wait(5)
        finally:
            steps.append("unlocked")

    async def start(system: DistributedActorSystem) -> None:
        platform.current().thread(export, "export").start()

    await cluster.start(1)
    await cluster.run_on("n1", start)
    await asyncio.sleep(1)
    await cluster.kill("n1")
    await asyncio.sleep(30)
    assert steps == ["locked"]


@pytest.mark.parametrize("has_begun", [False, True])
async def test_run_on_fails_when_its_node_is_killed(cluster: Cluster, has_begun: bool) -> None:
    """The call fails even if the node was too busy to begin running the function."""
    await cluster.start(1)
    if not has_begun:
        pause(cluster, "n1", 100)
    call = asyncio.create_task(cluster.run_on("n1", lambda system: asyncio.sleep(1000)))
    await asyncio.sleep(1)
    await cluster.kill("n1")
    with pytest.raises(SystemStoppedError, match="node n1 has stopped"):
        await asyncio.wait_for(call, 1)


async def test_added_node_runs_its_own_setup_and_suffers_faults_like_a_member(cluster: Cluster) -> None:
    """A non-member node can be killed, stopped, restarted and partitioned, and never counts as a voter."""
    starts: list[str | None] = []

    async def setup(system: DistributedActorSystem) -> None:
        starts.append(system.node_id)
        await system.spawn(Greeter, str(system.node_id), name="greeter")

    async def add_one(system: DistributedActorSystem) -> int:
        total: int = await system.ref("total", Total).ask(1)
        return total

    await cluster.start(1, lambda system: system.replicate("total", Total), cluster="shop")
    name = await cluster.add_node(setup)
    assert name == "n2"
    greeting = await cluster.run_on("n1", lambda system: system.ref("greeter", Greeter, node=name).ask("hi"))
    assert greeting == "hi from n2"
    for total, end in enumerate((cluster.kill, cluster.stop), 1):
        await end(name)
        assert list(cluster.systems) == ["n1"]
        assert await cluster.leader() == "n1"
        await cluster.restart(name)
        assert await cluster.run_on(name, add_one) == total
    assert starts == [name] * 3

    cluster.partition({name}, {"n1"})
    await cluster.restart(name)
    with pytest.raises(NotExecutedError):
        await cluster.run_on(name, add_one)
    cluster.heal()
    await cluster.wait_ready()
    assert await cluster.run_on(name, add_one) == 3


@pytest.mark.extended
async def test_added_member_votes_and_has_the_clock_of_the_others(cluster: Cluster) -> None:
    """A cluster that has grown from one member to three survives the loss of the first."""

    async def read_clock(system: DistributedActorSystem) -> float:
        return platform.current().time()

    system = await cluster.start(1, lambda system: system.replicate("total", Total))
    total = system.ref("total", Total)
    await total.ask(1)
    await cluster.advance(days=1)
    assert [await cluster.add_member(), await cluster.add_member()] == ["n2", "n3"]
    assert await cluster.run_on("n3", read_clock) == pytest.approx(cluster.now.timestamp(), abs=1)
    await cluster.restart("n2")
    await cluster.kill("n1")
    assert await cluster.leader() in ("n2", "n3")
    assert await total.ask(1) == 2


async def test_paused_node_stands_still_until_it_resumes(cluster: Cluster) -> None:
    """Neither the event loop nor the threads of a paused leader run, and the others replace it."""
    woken: list[str] = []

    def sleep_in_thread() -> None:
        platform.current().event().wait(1)
        woken.append("thread")

    async def set_alarms(system: DistributedActorSystem) -> None:
        asyncio.get_running_loop().call_later(1, woken.append, "loop")
        platform.current().thread(sleep_in_thread, "sleeper").start()

    await cluster.start(3)
    old = await cluster.leader()
    await cluster.run_on(old, set_alarms)
    cluster.pause(old)
    new = await cluster.leader()
    assert new != old
    await asyncio.sleep(5)
    assert woken == []
    assert cluster.systems[old].is_leader
    cluster.resume(old)
    await asyncio.sleep(1)
    assert sorted(woken) == ["loop", "thread"]
    assert cluster.systems[old].leader_id == new


async def test_paused_node_can_be_killed_or_restarted(cluster: Cluster) -> None:
    """A pause ends with the process that was paused."""
    await cluster.start(1)
    cluster.pause("n1")
    await cluster.restart("n1")
    cluster.pause("n1")
    with pytest.raises(TimeoutError, match="node n1 to start or resume"):
        await cluster.wait_ready()
    await cluster.kill("n1")
    with pytest.raises(ValueError, match="not running"):
        cluster.pause("n1")
    await cluster.restart("n1")
    assert await cluster.leader() == "n1"


async def test_leader_is_found_after_a_member_was_replaced(cluster: Cluster) -> None:
    """A member that was removed and stopped does not count toward the majority."""
    system = await cluster.start(1)
    await cluster.add_member()
    await system.change_members(remove=["n1"])
    await cluster.stop("n1")
    assert await cluster.leader() == "n2"


async def test_the_end_also_closes_the_tasks_that_cleanup_code_starts(cluster: Cluster) -> None:
    """Otherwise the garbage collector would warn about a coroutine that was never awaited, in a later test."""
    tasks: list[asyncio.Task[None]] = []
    cleanups: list[Coroutine[Any, Any, None]] = []

    async def work(loop: asyncio.AbstractEventLoop) -> None:
        try:
            await asyncio.Future[None]()
        finally:
            cleanups.append(asyncio.sleep(0))
            tasks.append(asyncio.Task(cleanups[0], loop=loop))

    async def start_work(system: DistributedActorSystem) -> None:
        tasks.append(asyncio.create_task(work(asyncio.get_running_loop())))
        await asyncio.sleep(0)  # a task that has not started has nothing to clean up

    await cluster.start(1)
    await cluster.run_on("n1", start_work)
    await cluster.kill("n1")
    cluster.computers.end()
    assert [inspect.getcoroutinestate(each) for each in cleanups] == [inspect.CORO_CLOSED]


class TotalAsText(ReplicatedActor[int]):
    """A version of `Total` that cannot read its state."""

    def __init__(self) -> None:
        self.value: list[str] = []

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.value.append(str(msg))


@pytest.mark.extended
async def test_restart_with_a_new_setup_rehearses_a_refused_deploy_and_its_rollback(cluster: Cluster) -> None:
    total = (await cluster.start(3, prepare)).ref("total", Total)
    await total.ask(50)
    with pytest.raises(TimeoutError, match=r"n1 is not ready.*total"):
        await cluster.restart("n1", lambda system: system.replicate("total", TotalAsText))
    await cluster.restart("n1")
    await asyncio.sleep(10)
    assert not cluster.systems["n1"].health().is_ready, "a plain restart keeps the new version"
    await cluster.restart("n1", prepare)
    await cluster.restart("n2")
    assert await total.ask(0) == 50


@dataclass
class Mail(Job[None]):
    pass


async def test_every_form_of_worker_checks_the_parameters_of_its_handler(cluster: Cluster) -> None:
    async def without_ctx(job: Mail) -> None: ...
    async def with_database(job: Mail, ctx: JobContext, database: str) -> None: ...

    @wraps(with_database)
    async def decorated(job: Mail, ctx: JobContext) -> None:
        await with_database(job, ctx, "mail")

    system = DistributedActorSystem("127.0.0.1", 0, [], 1)
    owners: list[Any] = [system, connect(["127.0.0.1:1"]), cluster]
    for owner in owners:
        for handler in (without_ctx, with_database):
            with pytest.raises(TypeError, match=rf"arguments \(job, ctx\), but .*{handler.__name__} does not"):
                owner.worker(Mail, handler)
        owner.worker(Mail, decorated)


@pytest.mark.extended
@pytest.mark.parametrize("replace_lost_disks", [False, True])
async def test_data_survives_the_loss_of_each_disk_in_turn(cluster: Cluster, replace_lost_disks: bool) -> None:
    system = await cluster.start(3, prepare, replace_lost_disks=replace_lost_disks)
    total = system.ref("total/1", Total)
    for node in ("n1", "n2", "n3"):
        await total.ask(1)
        before = {member.storage_id for member in cluster.systems[node].members}
        await cluster.replace_disk(node)
        assert len({member.storage_id for member in cluster.systems[node].members} - before) == 1
    await cluster.kill(await cluster.leader())
    assert await total.ask(1) == 4


@pytest.mark.extended
async def test_only_member_cannot_replace_its_disk(cluster: Cluster) -> None:
    await cluster.start(1)
    await cluster.replace_disk(await cluster.add_node())
    with pytest.raises(ValueError, match="'n1' has the only copy"):
        await cluster.replace_disk("n1")
