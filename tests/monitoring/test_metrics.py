"""The metrics agree with what the actors and the cluster have done."""

import asyncio
import sys
import threading
from contextlib import closing
from contextvars import ContextVar
from dataclasses import dataclass
from importlib import import_module
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry

from casty import (
    Actor,
    ActorFailedError,
    ActorSystem,
    Context,
    DistributedActorSystem,
    Mailbox,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    Restart,
    metrics,
)
from casty.metrics import Collector
from casty.monitoring.metrics import METRICS
from casty.testing import Cluster
from tests.cluster.harness import until
from tests.monitoring import scraping
from tests.raft_host.harness import commit


class Worker(Actor[Any]):
    supervision = Restart(times=10_000, delay=1e-6, max_delay=1e-6)

    def __init__(self, handled: list[object]) -> None:
        self.handled = handled

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        if isinstance(msg, asyncio.Event):
            await msg.wait()
        elif msg == "yield":
            await asyncio.sleep(0)
        self.handled.append(msg)
        if msg == "fail":
            raise ValueError(msg)
        ctx.reply(None)


def scrape(collector: Collector) -> dict[str, float]:
    """Return all samples, with this module's name removed from the labels that name a class."""
    return {name.replace(f"{__name__}.", ""): value for name, value in scraping.scrape(collector).items()}


@pytest.mark.parametrize("has_tracing", [False, True])
async def test_each_scrape_counts_exactly_what_has_happened(has_tracing: bool) -> None:
    random = Random(1)
    handled: list[object] = []
    sent = 0
    seconds = 0.0
    async with ActorSystem(context=[ContextVar[int]("id")] * has_tracing) as system:
        collector = Collector(system)
        workers = [await system.spawn(Worker, handled) for _ in range(3)]
        for _ in range(60):
            worker = random.choice(workers)
            count = random.choice([1, 5, 127, 128, 300])
            for message in random.choices(["work", "yield"], [50, 1], k=count):
                await worker.send(message)
            sent += count
            for _ in range(random.randrange(4)):
                await asyncio.sleep(0)
            now = scrape(collector)
            assert now["actor_messages_total Worker"] == len(handled)
            assert 0 <= sent - len(handled) - now["actor_mailbox_messages Worker"] <= len(workers)
            assert now["actor_receive_seconds_total Worker"] >= seconds
            seconds = now["actor_receive_seconds_total Worker"]
        with pytest.raises(ActorFailedError):
            await workers[0].ask("fail")
        await workers[0].ask("work")
        await system.stop(workers[1])
        await workers[1].send("late")
        now = scrape(collector)
        assert [now[f"actor_{name}_total Worker"] for name in ("failures", "restarts")] == [1, 1]
        assert (now["actors Worker"], now["dead_letters_total"]) == (2, 1)


class Small(Worker):
    mailbox = Mailbox(2, when_full="refuse")


async def test_an_actor_that_hangs_shows_while_it_hangs() -> None:
    async with ActorSystem() as system:
        collector = Collector(system)
        release = asyncio.Event()
        actor = await system.spawn(Small, [])
        for message in (release, 1, 2, 3):
            await actor.send(message)
            await asyncio.sleep(0)
        first = scrape(collector)
        second = scrape(collector)
        assert second["actor_receive_seconds_total Small"] > first["actor_receive_seconds_total Small"]
        assert (first["actor_mailbox_messages Small"], first["refusals_total mailbox_full"]) == (2, 1)
        release.set()
        await until(lambda: scrape(collector)["actor_messages_total Small"] == 3)
        assert scrape(collector) == scrape(collector), "an idle actor takes no time"


@pytest.mark.real_time
async def test_another_thread_scrapes_and_never_waits_long(monkeypatch: pytest.MonkeyPatch) -> None:
    async with ActorSystem() as system:
        registry = CollectorRegistry()
        registry.register(collector := Collector(system))
        with pytest.raises(ValueError, match="Duplicated"):
            registry.register(Collector(system))
        await system.spawn(Worker, [])
        monkeypatch.setattr(metrics, "ANSWER_SECONDS", 60)
        assert (await asyncio.to_thread(scrape, collector))["actors Worker"] == 1
        monkeypatch.setattr(metrics, "ANSWER_SECONDS", 0.01)
        seen: list[object] = []
        thread = threading.Thread(target=lambda: seen.append(scrape(collector)))
        thread.start()
        thread.join()  # blocks the loop
        assert seen == [{"node_ready": 0}]


@pytest.mark.parametrize("iterations_left", [None, 0, 1, 2])
def test_scrape_during_loop_shutdown_reports_not_ready_and_leaks_nothing(
    iterations_left: int | None, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The loop closes `iterations_left` iterations after the scrape's request, or just before it if None."""

    async def run_system() -> Collector:
        async with ActorSystem() as system:
            await system.spawn(Worker, [])
            return Collector(system)

    monkeypatch.setattr(metrics, "ANSWER_SECONDS", 0)
    with closing(asyncio.new_event_loop()) as loop:
        collector = loop.run_until_complete(run_system())
        if iterations_left is None:
            loop.close()
        with monkeypatch.context() as patch:
            # The scraping thread checked just before the loop stopped.
            patch.setattr(loop, "is_running", lambda: True)
            assert scrape(collector) == {"node_ready": 0}
        for _ in range(iterations_left or 0):
            loop.stop()
            loop.run_forever()
        assert asyncio.all_tasks(loop) == set()
    assert caplog.records == []


@pytest.mark.real_time
async def test_collection_error_is_raised_in_the_scraping_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "ANSWER_SECONDS", 60)
    monkeypatch.setattr(metrics, "collect_actor_metrics", Mock(side_effect=OSError("cannot sample")))
    async with ActorSystem() as system:
        await system.spawn(Worker, [])
        with pytest.raises(OSError, match="cannot sample"):
            await asyncio.to_thread(scrape, Collector(system))


def test_collector_explains_wrong_argument_and_missing_prometheus_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(TypeError, match="takes an ActorSystem"):
        Collector(ActorSystem)
    assert scrape(Collector(DistributedActorSystem("127.0.0.1", 0)))["node_ready"] == 0
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    monkeypatch.delitem(sys.modules, "casty.monitoring.exposition")
    with pytest.raises(ImportError, match="pip install prometheus-client"):
        import_module("casty.monitoring.exposition")


@dataclass(frozen=True)
class Add(Request[int]):
    amount: int


class Account(ReplicatedActor[Add]):
    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: Add, ctx: ReplicatedContext[Add]) -> None:
        self.total += 10 // msg.amount
        ctx.reply(self.total)


@pytest.mark.extended
async def test_the_metrics_of_a_cluster_follow_its_faults(cluster: Cluster) -> None:
    collectors: dict[object, Collector] = {}

    def setup(system: DistributedActorSystem) -> None:
        system.replicate("account", Account)
        collectors[system.node_id] = Collector(system)

    async def scrape_here(system: DistributedActorSystem) -> dict[str, float]:
        return scrape(collectors[system.node_id])

    test = await cluster.start(3, setup)
    await test.transfer_leadership("n1")
    await cluster.kill("n3")
    for key in "aab":
        await (await test.lookup(f"account/{key}", Account)).ask(Add(1))
    with pytest.raises(ActorFailedError):
        await (await test.lookup("account/c", Account)).ask(Add(0))
    async with cluster.connect() as client, client.lease("job"):
        await asyncio.sleep(1)
        leader, follower = [await cluster.run_on(name, scrape_here) for name in ("n1", "n2")]
    absent = {name for name in METRICS if not any(key.startswith(name) for key in leader)}
    unused_features = ("archive_", "certificate", "distributed", "index", "job")
    assert absent == {name for name in METRICS if name.startswith(unused_features)}
    assert leader["replicated_failures_total Account exception"] == 1
    assert (leader["raft_role leader"], follower["raft_role leader"]) == (1, 0)
    assert (leader["raft_peer_connected n2"], leader["raft_peer_connected n3"]) == (1, 0)
    assert leader["raft_peer_lag_entries n2"] == 0 < leader["raft_peer_lag_entries n3"]
    assert (leader["actor_messages_total Account"], leader["actor_failures_total Account"]) == (4, 1)
    assert (follower["actors Account"], follower["actor_messages_total Account"]) == (2, 0)
    assert (follower["sessions"], follower["leases"], follower["node_ready"]) == (2, 1, 1)
    assert leader["commit_duration_seconds_count"] >= 5 <= follower["fsync_duration_seconds_count"]
    assert leader["raft_elections_total"] >= 1 <= follower["raft_leader_changes_total"]
    await cluster.kill("n1")
    await asyncio.sleep(5)
    assert (await cluster.run_on("n2", scrape_here))["raft_has_leader"] == 0


@pytest.mark.extended
async def test_a_slow_apply_callback_shows_in_the_metric_of_its_member(cluster: Cluster) -> None:
    def setup(system: DistributedActorSystem) -> None:
        async def apply(command: str) -> None:
            await asyncio.sleep(0.4 if system.node_id == "n3" else 0)

        system.set_apply_callback(apply)

    async def scrape_here(system: DistributedActorSystem) -> dict[str, float]:
        return scrape(Collector(system))

    await cluster.start(3, setup)
    await commit(cluster, "one")
    await asyncio.sleep(1)
    fast, slow = [await cluster.run_on(name, scrape_here) for name in ("n2", "n3")]
    assert fast["apply_duration_seconds_count"] == slow["apply_duration_seconds_count"] == 1
    assert fast["apply_duration_seconds_sum"] < 0.1 < 0.39 < slow["apply_duration_seconds_sum"]
