"""A failure that no caller receives fails the test, unless the test expects it."""

import asyncio
import traceback
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

import pytest

from casty import (
    Actor,
    ActorFailedError,
    ActorSystem,
    AskTimeoutError,
    Context,
    DistributedActorSystem,
    Done,
    Job,
    JobContext,
    ReplicatedActor,
    ReplicatedContext,
)
from casty.testing import Cluster, expect_failure, run


@dataclass(frozen=True)
class Fetch(Job[None]):
    max_attempts: ClassVar[int | None] = 2
    succeeds: bool


class Buggy(ReplicatedActor[str | Done[Fetch]]):
    async def receive(self, msg: str | Done[Fetch], ctx: ReplicatedContext[str | Done[Fetch]]) -> None:
        match msg:
            case "timer":
                ctx.send_after(60, "raise")
            case "outbox":
                await ctx.ref("buggy/2").send("raise")
            case "nested ask":
                await ctx.ref("buggy/2").ask("raise")
            case "job result":
                ctx.enqueue(Fetch(succeeds=True))
            case "failed job":
                ctx.enqueue(Fetch(succeeds=False))
            case _:
                raise KeyError("typo")


class Local(Actor[Exception]):
    async def receive(self, msg: Exception, ctx: Context[Exception]) -> None:
        raise msg


async def fetch(job: Fetch, ctx: JobContext) -> None:
    if not job.succeeds:
        raise ConnectionError("no route")


def setup(system: DistributedActorSystem) -> None:
    system.replicate("buggy", Buggy)
    system.worker(Fetch, fetch)


async def send_replicated(message: str) -> None:
    cluster = Cluster()
    system = await cluster.start(1, setup)
    await cluster.restart("n1")  # a new process must report its failures, too
    await system.ref("buggy/1", Buggy).send(message)
    await asyncio.sleep(5)
    await cluster.advance(hours=1)


async def send_local(error: Exception) -> None:
    async with ActorSystem() as system:
        actor = await system.spawn(Local)
        await actor.send(error)


@pytest.mark.parametrize("message", ["raise", "timer", "outbox", "nested ask", "job result"])
def test_a_background_failure_fails_the_run_with_its_traceback(message: str) -> None:
    with pytest.raises(AssertionError, match=r"actor buggy/\d failed in the background") as raised:
        run(partial(send_replicated, message))
    assert 'raise KeyError("typo")' in "".join(traceback.format_exception(raised.value))


def test_an_unhandled_job_failure_is_reported_once() -> None:
    with expect_failure(ActorFailedError, match="no route") as errors:
        run(partial(send_replicated, "failed job"))
    assert len(errors) == 1


def test_a_failure_during_the_final_cleanup_fails_the_run() -> None:
    tasks: list[asyncio.Task[None]] = []

    async def fail_when_cancelled() -> None:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            await send_local(KeyError("typo"))

    async def main() -> None:
        tasks.append(asyncio.create_task(fail_when_cancelled()))
        await asyncio.sleep(1)

    with pytest.raises(AssertionError, match="typo"):
        run(main)


async def test_an_error_that_a_caller_receives_is_not_reported(cluster: Cluster) -> None:
    system = await cluster.start(1, setup)
    with pytest.raises(ActorFailedError):
        await system.ref("buggy/1", Buggy).ask("nested ask")
    local = await system.spawn(Local)
    with pytest.raises(ActorFailedError):
        await local.ask(KeyError())


async def test_a_timeout_in_an_ordinary_actor_is_not_reported(virtual_time: None) -> None:
    await send_local(AskTimeoutError("no reply"))


@pytest.mark.parametrize("error", [ValueError("typo"), KeyError("other")], ids=repr)
def test_expect_failure_does_not_hide_other_failures(error: Exception) -> None:
    with pytest.raises(AssertionError) as raised, expect_failure(KeyError, match="typo"):
        run(partial(send_local, error))
    assert raised.value.__cause__ is error


def test_expect_failure_applies_only_inside_its_block() -> None:
    async def main() -> None:
        with expect_failure(KeyError):
            await send_local(KeyError("first"))
        await send_local(KeyError("second"))

    with pytest.raises(AssertionError, match="second"):
        run(main)


def test_an_expected_failure_must_occur_unless_it_is_optional() -> None:
    with expect_failure(KeyError, required=False):
        pass
    with pytest.raises(AssertionError, match="no actor failed"), expect_failure(KeyError):
        pass
