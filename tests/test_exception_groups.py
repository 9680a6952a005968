"""A caller learns the first exception inside a group that an actor or a job handler raised (ACTOR-8)."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from casty import (
    Actor,
    ActorFailedError,
    ActorStartError,
    ActorSystem,
    Context,
    DistributedActorSystem,
    Failed,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
)
from casty.runtime.failure_log import FailureLog
from casty.testing import Cluster
from casty.types import Lease
from tests.support.raising import ClosedError, MuteError, OddError, OutcomeError, Raising, UndecidedError

pytestmark = pytest.mark.usefixtures("failing_actors")

PREFIX = "unhandled errors in a TaskGroup (1 sub-exception): ValueError: "
TEXT_MAX = 10_000


async def fail_in_task_group(text: str) -> None:
    async def fail() -> None:
        raise ValueError(text) from KeyError("a cause, which callers never see")

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(fail())


class Fetcher(Actor[str]):
    async def receive(self, msg: str, ctx: Context[str]) -> None:
        await fail_in_task_group(msg)


class KeyedFetcher(Fetcher):
    def __init__(self, key: str, lease: Lease) -> None:
        self.key = key


class Unstartable(Fetcher):
    async def on_start(self) -> None:
        await fail_in_task_group("no route")


@dataclass(frozen=True)
class Fetch(Job[None]):
    text: str
    max_attempts = 1


@dataclass(frozen=True)
class LastError(Query[str]):
    pass


type CrawlerMessage = str | Fetch | Failed[Fetch] | LastError


class Crawler(ReplicatedActor[CrawlerMessage]):
    def __init__(self) -> None:
        self.error = ""

    async def receive(self, msg: CrawlerMessage, ctx: ReplicatedContext[CrawlerMessage]) -> None:
        match msg:
            case str():  # a transaction cannot start tasks
                raise ExceptionGroup("unhandled errors in a TaskGroup", [ValueError(msg)])
            case Fetch():
                ctx.enqueue(msg)
            case Failed(_, error):
                self.error = str(error)
            case LastError():
                ctx.reply(self.error)


def set_up(system: DistributedActorSystem) -> None:
    system.replicate("crawler", Crawler)
    system.distribute("fetcher", KeyedFetcher)


@pytest.mark.parametrize("text", ["no route", "x" * 2 * TEXT_MAX], ids=["short", "too long"])
async def test_remote_callers_learn_the_inner_exception(cluster: Cluster, text: str) -> None:
    system = await cluster.start(1, set_up)
    await cluster.run_on("n1", lambda member: member.spawn(Fetcher, name="plain"))
    async with cluster.connect() as client:
        for ref in (
            system.ref("plain", Fetcher, node="n1"),
            system.ref("fetcher/1", KeyedFetcher),
            client.ref("fetcher/2", KeyedFetcher),
            client.ref("crawler/1", Crawler),
        ):
            with pytest.raises(ActorFailedError) as caught:
                await ref.ask(text)
            assert caught.value.error_type == "ExceptionGroup", ref
            assert caught.value.message == (PREFIX + text)[:TEXT_MAX], ref


async def test_a_failed_job_names_the_inner_exception(cluster: Cluster) -> None:
    async def fetch(job: Fetch, ctx: JobContext) -> None:
        await fail_in_task_group(job.text)

    cluster.worker(Fetch, fetch)
    system = await cluster.start(1, set_up)
    crawler = system.ref("crawler/1", Crawler)
    await crawler.ask(Fetch("no route"))
    await cluster.advance(seconds=5)
    assert await crawler.ask(LastError()) == f"gave up after attempt 1: ExceptionGroup: {PREFIX}no route"


async def test_a_failed_start_names_the_inner_exception() -> None:
    async with ActorSystem() as system:
        with pytest.raises(ActorStartError, match=r"ValueError.*no route"):
            await system.spawn(Unstartable)


def test_the_list_of_recent_failures_names_the_inner_exception() -> None:
    log = FailureLog()
    log.is_enabled = True
    log.record_exception("actor", "fetcher", "str", ExceptionGroup("outer", [OSError("no route")]))
    [failure] = log.select(None)
    assert failure.error == "ExceptionGroup: outer (1 sub-exception): OSError: no route"


class HollowGroupError(ExceptionGroup[Exception]):
    """A group that claims to have no members."""

    @property
    def exceptions(self) -> Any:
        return ()


def nested(error: Exception, depth: int) -> Exception:
    for _ in range(depth):
        error = ExceptionGroup("inner", [error, OSError("a later exception")])
    return error


MEMBERS: dict[str, tuple[BaseException, str]] = {
    "nested": (nested(KeyError("tea"), 1100), "KeyError: 'tea'"),
    "no text": (TimeoutError(), "TimeoutError"),
    "not an Exception": (OutcomeError("skipped"), "OutcomeError: skipped"),
    "str raises": (MuteError(), "MuteError: MuteError, which cannot be converted to a string (OutcomeError)"),
    "str subclass": (OddError(), "OddError: odd"),
    "bool raises": (UndecidedError("maybe"), "UndecidedError: maybe"),
    "attributes raise": (ClosedError("closed"), "ClosedError: closed"),
    "members overridden": (HollowGroupError("inner", [OSError("real")]), "OSError: real"),
}
"""The first member of a group, and the text that describes it."""


@pytest.mark.parametrize("name", MEMBERS)
async def test_any_inner_exception_can_be_described(name: str) -> None:
    member, expected = MEMBERS[name]
    group = BaseExceptionGroup("outer", [member, OSError("a later exception")])
    async with ActorSystem() as system:
        actor = await system.spawn(Raising, group, "at once")
        with pytest.raises(ActorFailedError) as caught:
            await actor.ask("raise")
    assert caught.value.message == f"outer (2 sub-exceptions): {expected}"
    assert caught.value.__cause__ is group
