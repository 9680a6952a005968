"""Tests of `Cluster.advance` and `Cluster.worker`."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from casty import (
    ActorFailedError,
    DistributedActorSystem,
    Done,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Table,
)
from casty.testing import Cluster

HOUR = 3600


@dataclass(frozen=True)
class Call(Job[str]):
    pass


@dataclass(frozen=True)
class Events(Query[list[tuple[float, str]]]):
    pass


type Message = str | datetime | timedelta | Events | Done[Call]


class Diary(ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.events = Table[int, tuple[float, str]]()

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Events():
                ctx.reply(list(self.events.values()))
            case datetime():
                ctx.send_at(msg, "date")
            case timedelta():
                ctx.send_after(msg, "call")
            case "call":
                ctx.enqueue(Call())
            case "hourly":
                ctx.send_every(timedelta(hours=1), "hour")
            case Done(job):
                ctx.send_after(timedelta(minutes=30), msg.result_of(job))
            case str():
                self.events[len(self.events)] = ctx.time, msg


def setup(system: DistributedActorSystem) -> None:
    system.replicate("diary", Diary)
    system.worker(Call, lambda job, ctx: "real")


@pytest.mark.extended
async def test_advancing_the_clock_by_days_runs_timers_and_job_retries_in_order(cluster: Cluster) -> None:
    """`Cluster.advance` skips three days in under 300 virtual seconds. Hourly timers and a retried job run
    on schedule, although the leader is killed halfway.
    """
    diary = (await cluster.start(3, setup)).ref("diary", Diary)
    begin = cluster.now

    async def call(job: Call, ctx: JobContext) -> str:
        if cluster.now < begin + timedelta(days=2, hours=2):
            raise ConnectionError
        await asyncio.sleep(20)
        return "fake"

    cluster.worker(Call, call)
    await diary.ask("hourly")
    await diary.ask(timedelta(days=2))
    await cluster.advance(days=1, hours=12)
    await cluster.kill(await cluster.leader())
    await cluster.advance(timedelta(days=1), hours=12, seconds=1)
    events = [(time - begin.timestamp(), what) for time, what in await diary.ask(Events())]
    time, what = events.pop(50)
    assert what == "fake"
    assert 50.5 * HOUR + 20 <= time < 50.5 * HOUR + 325
    assert [round(time / 10) for time, _ in events] == [hour * HOUR / 10 for hour in range(1, 73)]
    assert asyncio.get_running_loop().time() < 300


@pytest.mark.extended
async def test_timer_set_for_a_datetime_fires_at_that_time(cluster: Cluster) -> None:
    """[ACTOR-84] A timer never fires early, and one set for a time in the past fires immediately."""
    cluster.worker(Call, lambda job, ctx: "fake")
    diary = (await cluster.start(3, setup)).ref("diary", Diary)
    noon = datetime(2031, 3, 30, 12, tzinfo=ZoneInfo("Europe/Berlin"))
    await diary.ask(noon)
    await cluster.advance(noon - cluster.now, seconds=-1)
    assert await diary.ask(Events()) == []
    await cluster.advance(seconds=1)
    await diary.ask(datetime.min.replace(tzinfo=UTC))
    await diary.ask(timedelta(days=-1))
    await diary.ask(datetime.max.replace(tzinfo=UTC))
    await cluster.advance(minutes=31)
    events = [(time - noon.timestamp(), what) for time, what in await diary.ask(Events())]
    assert [(time // 2, what) for time, what in events] == [(0, "date"), (0, "date"), (900, "fake")]
    with pytest.raises(ActorFailedError, match="must have a time zone"):
        await diary.ask(noon.replace(tzinfo=None))
    with pytest.raises(ValueError, match="the time to advance"):
        await cluster.advance(days=-1)
