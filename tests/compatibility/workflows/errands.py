"""An application with an instance in every state. `write.load` imports it as a top-level module."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Never

import pytest

from casty import ApplicationError, Client, DistributedActorSystem, Job, JobContext, ReplicatedContext
from casty.workflow import Flow, GetHistory, JobFailedError, Workflow, WorkflowEndedError

WAIT = timedelta(minutes=1)

RESULTS = {
    "job": "later",
    "jobs": ["now", "later"],
    "receive": 7,
    "timeout": None,
    "sleep": "early",
    "caught": "refused",
    "finished": "done",
}
"""The result of each instance that succeeds, by key."""

PAIR = ["left", "right"]
"""The jobs of the instance `pair`, which has finished them, and waits for an `int`."""


@dataclass(frozen=True)
class Fetch(Job[str]):
    label: str


@dataclass(frozen=True)
class FetchWithoutWorker(Job[None]):
    pass


async def wait_to_be_canceled(flow: Flow) -> list[str]:
    """Take one step that times out, and one that an `int` cancels. This needs Casty 1.4."""
    reasons: list[str] = []
    for name, limit in (("short", timedelta(seconds=1)), ("long", None)):
        flow.set_status(name)
        try:
            await flow.job(name, FetchWithoutWorker(), cancel_on=int, cancel_after=limit)
        except JobFailedError as failure:
            reasons.append(failure.reason)
    return reasons


async def read_key(ctx: ReplicatedContext[Never]) -> str:
    return ctx.key


async def refuse(ctx: ReplicatedContext[Never]) -> None:
    raise ApplicationError("refused")


class Errand(Workflow[str | int, object]):
    keep_for = timedelta(days=1)

    @staticmethod
    async def run(flow: Flow) -> object:
        with suppress(ApplicationError):
            await flow.once("refuse", refuse)
        result: object = "done"
        match await flow.once("key", read_key):
            case "job":
                result = await flow.job("fetch", Fetch("later"))
            case "jobs":
                result = await flow.jobs("fetch", [Fetch("now"), Fetch("later")])
            case "receive":
                result = await flow.receive("number", int)
            case "timeout":
                result = await flow.receive("number", int, timeout=WAIT)
            case "sleep":
                await flow.sleep("wait", WAIT)
                result = await flow.receive("text", str)
            case "caught":
                try:
                    await flow.job("fetch", Fetch("refused"))
                except JobFailedError as failure:
                    await flow.sleep("wait", WAIT)
                    result = str(failure.error)
            case "failed":
                await flow.job("fetch", Fetch("refused"))
            case "pair":
                result = await flow.jobs("fetch", [Fetch(label) for label in PAIR])
                await flow.receive("number", int)
            case "cancelable":
                result = await wait_to_be_canceled(flow)
            case _:
                pass
        return result


def setup(system: DistributedActorSystem) -> None:
    Errand.declare(system, "errand")


async def start(system: Client | DistributedActorSystem) -> None:
    """Start every instance, and let it run until it waits or ends."""

    async def fetch(job: Fetch, ctx: JobContext) -> str:
        if job.label == "later":
            raise ConnectionError("not yet")
        if job.label == "refused":
            raise ApplicationError("refused")
        return job.label

    system.worker(Fetch, fetch)
    for key in [*RESULTS, "failed"]:
        await system.ref(f"errand/{key}").ask("early")
    await asyncio.sleep(2)


async def finish(system: Client | DistributedActorSystem) -> None:
    """Let every instance end. Check its outcome, and that no finished job runs again."""
    labels: list[str] = []

    async def fetch(job: Fetch, ctx: JobContext) -> str:
        labels.append(job.label)
        return job.label

    system.worker(Fetch, fetch)
    await system.ref("errand/receive").ask(7)
    async with asyncio.timeout(2 * WAIT.total_seconds()):
        results = {key: await Errand.result_of(system.ref(f"errand/{key}")) for key in RESULTS}
    assert results == RESULTS, results
    assert labels == ["later", "later"], labels

    failed = system.ref("errand/failed", Errand)
    with pytest.raises(JobFailedError, match="refused") as caught:
        await Errand.result_of(failed)
    assert (caught.value.step, caught.value.may_have_acted) == ("fetch", False)
    with pytest.raises(WorkflowEndedError):
        await failed.ask("late")
    history = [(step.name, step.error) for step in await failed.ask(GetHistory())]
    assert history == [("refuse", "refused"), ("key", None), ("fetch", "refused")], history
