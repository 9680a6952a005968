"""Nodes that have stopped reading each other break a deadlock, and nothing else."""

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest

from casty import Actor, Context, DistributedActorSystem, Mailbox, NotSentError
from casty.cli.admin.status import fetch_report, format_report
from casty.network import excess
from casty.testing import Cluster
from tests.support import logged

JOBS = 300
PADDING = bytes(100_000)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(excess, "PEER_BYTES_MAX", 500_000)
    monkeypatch.setattr(excess, "TOTAL_BYTES_MAX", 2_000_000)


class Pipeline:
    """Stages that pass each job on. `routes` maps a stage such as "a@n1" to the next one."""

    def __init__(self, routes: Mapping[str, str], *, last: str, seconds_per_job: float = 0) -> None:
        self.routes = routes
        self.last = last
        self.seconds_per_job = seconds_per_job
        self.sent = 0
        self.finished: list[int] = []
        self.errors: list[NotSentError] = []

    async def set_up(self, system: DistributedActorSystem) -> None:
        for stage in sorted({*self.routes, self.last}):
            name, node = stage.split("@")
            if node == system.node_id:
                await system.spawn(PipelineStage, self, stage, system, name=name)


class PipelineStage(Actor[Any]):
    mailbox = Mailbox(2)

    def __init__(self, pipeline: Pipeline, stage: str, system: DistributedActorSystem) -> None:
        self.pipeline = pipeline
        self.stage = stage
        self.system = system

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        pipeline = self.pipeline
        try:
            if msg == "start":
                for number in range(JOBS):
                    await self.pass_on([number, PADDING])
                    pipeline.sent += 1
            elif self.stage == pipeline.last:
                await asyncio.sleep(pipeline.seconds_per_job)
                pipeline.finished.append(msg[0])
            else:
                await self.pass_on(msg)
        except NotSentError as error:
            pipeline.errors.append(error)
            await asyncio.Event().wait()

    async def pass_on(self, job: Any) -> None:
        name, node = self.pipeline.routes[self.stage].split("@")
        await self.system.ref(name, node=node).send(job)


@pytest.mark.parametrize(
    "stages",
    [
        ["a@n1", "b@n2"],
        ["a@n1", "b@n2", "c@n3"],
        ["a@n1", "b@n1", "c@n2", "d@n2"],
        ["a@n1", "b@n2", "c@n1", "d@n2"],
    ],
    ids=" ".join,
)
async def test_a_cycle_of_full_mailboxes_across_nodes_finishes(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, stages: list[str]
) -> None:
    """[ACTOR-5] MSG-19: The first stage sends all the jobs before it takes any of them back."""
    pipeline = Pipeline(dict(zip(stages, stages[1:] + stages[:1], strict=True)), last=stages[0])
    system = await cluster.start(3, pipeline.set_up)
    await system.ref("a", node="n1").send("start")
    await asyncio.sleep(60)

    assert pipeline.errors == []
    assert pipeline.finished == list(range(JOBS))
    assert [line for line in logged(caplog) if "wait for space in each other's mailboxes" in line]


async def test_a_slow_sink_slows_a_source_on_its_own_node(cluster: Cluster) -> None:
    """[ACTOR-5] MSG-19: Each node has stopped reading the other, but no actor waits in a cycle."""
    pipeline = Pipeline({"a@n1": "b@n2", "b@n2": "sink@n1"}, last="sink@n1", seconds_per_job=1)
    system = await cluster.start(2, pipeline.set_up)
    await system.ref("a", node="n1").send("start")
    await asyncio.sleep(30)

    assert pipeline.errors == []
    assert len(pipeline.finished) > 20
    assert pipeline.sent < JOBS / 2


async def test_a_stuck_sink_fails_its_senders_instead_of_filling_memory(cluster: Cluster) -> None:
    """[ACTOR-3] [ACTOR-5] MSG-19: The error names the actor, and warns against the retry that would hang."""
    pipeline = Pipeline({"a@n1": "b@n2", "b@n2": "sink@n1"}, last="sink@n1", seconds_per_job=1000)
    system = await cluster.start(2, pipeline.set_up)
    await system.ref("a", node="n1").send("start")
    await asyncio.sleep(30)

    assert pipeline.sent < JOBS / 2
    from_n1, from_n2 = sorted(map(str, pipeline.errors), reverse=True)
    assert "the mailbox of its actor b is full" in from_n1
    assert "the mailbox of its actor sink is full" in from_n2
    assert "do not retry within a handler" in from_n2


async def test_a_cycle_through_a_distributed_actor_finishes(cluster: Cluster) -> None:
    """[ACTOR-5] MSG-19: The jobs exceed the 32 MiB that a node may keep for distributed actors."""
    finished: list[int] = []

    class HostedWorker(Actor[Any]):
        mailbox = Mailbox(2)

        def __init__(self, *arguments: object) -> None:
            pass

        async def receive(self, msg: Any, ctx: Context[Any]) -> None:
            await cluster.systems["n2"].ref("boss", node="n1").send(msg)

    class HostedWorkersBoss(Actor[Any]):
        mailbox = Mailbox(2)

        async def receive(self, msg: Any, ctx: Context[Any]) -> None:
            if msg != "start":
                finished.append(msg[0])
                return
            for number in range(2 * JOBS):
                await cluster.systems["n1"].ref("worker/1", HostedWorker).send([number, PADDING])

    async def set_up(system: DistributedActorSystem) -> None:
        if system.node_id == "n1":
            await system.spawn(HostedWorkersBoss, name="boss")
        elif system.node_id == "n2":
            system.distribute("worker", HostedWorker)

    system = await cluster.start(2, set_up)
    await system.ref("boss", node="n1").send("start")
    await asyncio.sleep(25)

    assert finished == list(range(2 * JOBS))


async def test_health_and_status_name_a_pause_by_the_leader_and_its_actor(cluster: Cluster) -> None:
    """[ACTOR-5] MSG-19: Only the paused member is not ready, and only until the actor has caught up."""
    pipeline = Pipeline({"a@n2": "sink@n1"}, last="sink@n1", seconds_per_job=9)
    system = await cluster.start(3, pipeline.set_up)
    await system.transfer_leadership("n1")
    await system.ref("a", node="n2").send("start")
    await asyncio.sleep(7)

    health = {name: node.health() for name, node in cluster.systems.items()}
    assert [name for name, each in health.items() if not each.is_ready] == ["n2"]
    assert health["n2"].reason == (
        "the leader has paused reading its calls: the mailbox of actor sink on node n1 is full"
    )
    warning = "n1 has paused reading from n2, because the mailbox of actor sink is full"
    assert warning in format_report(await fetch_report(system), "")

    pipeline.seconds_per_job = 0
    await asyncio.sleep(10)
    assert cluster.systems["n2"].health().is_ready
    assert "paused" not in format_report(await fetch_report(system), "")
