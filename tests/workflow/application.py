"""A harness that runs any function as a workflow."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from casty import ApplicationError, DistributedActorSystem, Job, JobContext, ReplicatedRef
from casty.testing import Cluster
from casty.workflow import (
    Flow,
    GetOutcome,
    Workflow,
)
from tests.compatibility.shop import cli

HOUR = timedelta(hours=1)

type Function = Callable[[Flow], Awaitable[object]]


@dataclass(frozen=True)
class Receipt:
    label: str
    size: int = 0
    padding: bytes = b""


@dataclass(frozen=True)
class Work(Job[Receipt]):
    label: str
    size: int = 0


class Application:
    """Runs any function as the instance `process/1`, and records the jobs that it runs."""

    ref: ReplicatedRef[Any]
    system: DistributedActorSystem

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.labels: list[str] = []
        self.may_finish = asyncio.Event()  # Releases the job labeled "slow".

    async def work(self, job: Work, ctx: JobContext) -> Receipt:
        self.labels.append(job.label)
        if job.label == "slow":
            await self.may_finish.wait()
        if job.label == "refused":
            raise ApplicationError("no")
        return Receipt(job.label, job.size, bytes(job.size))

    def setup(self, function: Function) -> Callable[[DistributedActorSystem], None]:
        class Process(Workflow[str | list[str] | None, object]):
            keep_for = timedelta(days=7)

            @staticmethod
            async def run(flow: Flow) -> object:
                return await function(flow)

        return lambda system: Process.declare(system, "process")

    async def start(self, function: Function, size: int = 1) -> None:
        self.system = await self.cluster.start(size, self.setup(function))
        self.system.worker(Work, self.work, concurrency=100)
        self.ref = self.system.ref("process/1")
        await self.ref.ask(None)
        await asyncio.sleep(2)

    async def deploy(self, function: Function, node: str = "n1") -> None:
        await self.cluster.restart(node, self.setup(function))

    async def retry_dead_letters(self) -> None:
        await cli(self.system, "actors", "outbox", "--retry-all", "--yes")
        await asyncio.sleep(2)

    async def result(self) -> object:
        await self.cluster.advance(hours=2)
        assert await self.ref.ask(GetOutcome()) is not None
        return await Workflow[Any, object].result_of(self.ref)
