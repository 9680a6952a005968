"""The order and the deadline of a graceful shutdown, for one host and for a whole deployment."""

import asyncio
import contextlib
import logging
from collections import Counter
from dataclasses import dataclass, field
from functools import partial

import pytest

from casty import (
    Actor,
    Context,
    DistributedActorSystem,
    JobContext,
    NotSentError,
    ReplicatedActor,
    ReplicatedContext,
)
from casty.cluster.shutdown import Cutoff
from casty.network.connection import LINGER_SECONDS
from casty.testing import Cluster
from casty.types import DeadLetter, Lease
from tests.replicated.jobs import tasks
from tests.sharding.rooms import Journal, Note, Room, room

pytestmark = pytest.mark.extended

KEYS = [str(key) for key in range(20)]


class Checkpoint(ReplicatedActor[str]):
    async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
        ctx.reply(None)


@dataclass
class Game:
    """A test application whose `Player` actors, on stopping, call a `Room` and then save to a
    replicated actor.
    """

    save_seconds: float = 0.2
    rooms: Journal = field(default_factory=Journal)
    started: Counter[str] = field(default_factory=Counter[str])
    saved: Counter[str] = field(default_factory=Counter[str])

    def store(self, system: DistributedActorSystem) -> None:
        system.replicate("checkpoint", Checkpoint)

    def host(self, system: DistributedActorSystem) -> None:
        self.rooms.host(system)
        system.distribute("player", partial(Player, game=self), duration=2.0)

    def store_and_host(self, system: DistributedActorSystem) -> None:
        self.store(system)
        self.host(system)

    async def spawn_stuck_player(self, system: DistributedActorSystem) -> None:
        """Spawn a `Player` as a local, not a distributed, actor, and send it a message that takes an hour."""
        player = await system.spawn(Player, key="ordinary", lease=None, game=self)
        await player.send(3600.0)


class Player(Actor[float]):
    """An actor that sleeps for the number of seconds in each message, and saves a checkpoint in `on_stop`."""

    def __init__(self, key: str, lease: Lease | None, game: Game) -> None:
        self.key = key
        self.game = game
        game.started[key] += 1

    async def receive(self, msg: float, ctx: Context[float]) -> None:
        await asyncio.sleep(msg)
        ctx.reply(None)

    async def on_stop(self) -> None:
        system = self.context.system
        await asyncio.sleep(self.game.save_seconds)
        with contextlib.suppress(NotSentError):
            await system.ref(f"room/{self.key}", Room).ask(Note(0))
        await system.ref(f"checkpoint/{self.key}", Checkpoint).ask("save")
        self.game.saved[self.key] += 1


class Forwarder(Actor[int]):
    """A local actor that passes each number to the distributed actor "room/a", and waits for its reply."""

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        await ctx.system.ref("room/a", Room).ask(Note(msg, 0.05))


async def start_players(system: DistributedActorSystem, seconds: float = 0.0) -> None:
    await asyncio.sleep(1)  # so that the shards have stopped moving
    for key in KEYS:
        await system.ref(f"player/{key}", Player).send(seconds)
    await asyncio.sleep(0.5)


async def seconds_to_stop(cluster: Cluster, name: str, delay: float = 0.0) -> float:
    await asyncio.sleep(delay)
    began = asyncio.get_running_loop().time()
    await cluster.stop(name)
    return asyncio.get_running_loop().time() - began


@pytest.mark.parametrize(
    ("members", "do_members_host", "host_delay"),
    [(1, False, 0.0), (3, False, 1.5), (3, True, 0.0), (5, False, 0.0)],
)
@pytest.mark.slow_except("1-*", "3-True-*")
async def test_every_actor_saves_when_a_whole_deployment_stops(
    cluster: Cluster, members: int, do_members_host: bool, host_delay: float
) -> None:
    """[ACTOR-112] When all nodes stop together, every actor's `on_stop` can still write to a replicated actor.

    The members keep their quorum until the hosts are done. A call to a distributed actor that no host would
    accept fails at once, so the shutdown stays short.
    """
    game = Game(save_seconds=1.0)
    system = await cluster.start(members, game.store_and_host if do_members_host else game.store)
    delays = dict.fromkeys(cluster.systems, 0.0)
    for _ in range(2):
        delays[await cluster.add_node(game.host)] = host_delay
    await start_players(system)
    seconds = await asyncio.gather(*(seconds_to_stop(cluster, name, delay) for name, delay in delays.items()))
    assert game.saved == game.started == Counter(KEYS)
    assert max(seconds) < 5


async def test_a_member_waits_only_if_the_quorum_needs_it(cluster: Cluster) -> None:
    """[ACTOR-112] A stopping member waits for the hosts of distributed actors only if its exit would break the
    quorum.

    Even then, it waits only briefly for a host that is not stopping.
    """
    game = Game()
    system = await cluster.start(3, game.store)
    await cluster.add_node(game.host)
    await start_players(system)
    assert await seconds_to_stop(cluster, "n1") < 0.2
    assert 2 <= await seconds_to_stop(cluster, "n2") < 3


async def test_the_last_host_serves_its_own_jobs_while_it_is_not_ready(cluster: Cluster) -> None:
    """[ACTOR-112] A job that runs on a stopping node can still call a distributed actor on that node.

    Meanwhile, the node's health check says that it is not ready. The job may run for the `stop_timeout` given
    to `worker`, even if that exceeds the node's `shutdown_timeout`.
    """
    journal = Journal()

    def setup(system: DistributedActorSystem) -> None:
        async def work(job: tasks.Task, ctx: JobContext) -> None:
            await asyncio.sleep(12)
            await room(system, "job").ask(Note(1))

        tasks.setup(system)
        journal.host(system)
        system.worker(tasks.Task, work, stop_timeout=15)

    system = await cluster.start(1, setup)
    await system.ref("board", tasks.Board).ask(tasks.Start("a"))
    await asyncio.sleep(1)
    stopping = asyncio.create_task(cluster.stop("n1"))
    await asyncio.sleep(0.5)
    health = cluster.systems["n1"].health()
    assert (health.is_live, health.is_ready, health.reason) == (True, False, "it is shutting down")
    await stopping
    assert journal.notes == {"job": [1]}


async def test_the_last_host_lets_an_ordinary_actor_finish_its_mailbox(cluster: Cluster) -> None:
    """[ACTOR-112] While the only host stops, an ordinary actor's queued messages can still call a distributed
    actor.
    """
    journal = Journal()
    await cluster.start(1, journal.host)

    async def forward(system: DistributedActorSystem) -> None:
        forwarder = await system.spawn(Forwarder)
        for number in range(20):
            await forwarder.send(number)

    await cluster.run_on("n1", forward)
    assert await seconds_to_stop(cluster, "n1") < 2
    assert journal.notes == {"a": list(range(20))}


async def test_handlers_that_never_finish_cannot_use_the_time_for_the_saves(cluster: Cluster) -> None:
    """[ACTOR-26] [ACTOR-112] A shutdown cancels hung handlers early enough for every `on_stop` to save state.

    Each save outlasts the lease under which the node hosts its actors, so the node must keep renewing it.
    """
    game = Game(save_seconds=4.0)
    system = await cluster.start(1, game.store)
    host = await cluster.add_node(game.host, shutdown_timeout=2)

    await cluster.run_on(host, game.spawn_stuck_player)
    await start_players(system, 3600.0)
    await asyncio.gather(cluster.stop(host), cluster.stop("n1"))
    assert game.saved == Counter([*KEYS, "ordinary"])


async def test_the_deadline_holds_when_nothing_finishes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-26] A shutdown meets its deadline although handlers and `on_stop` hang, and the leader is gone.

    A message sent to a replicated actor after the leader's crash becomes a dead letter. The logged errors count
    the cancelled `on_stop` hooks.
    """
    monkeypatch.setattr(Player, "stop_timeout", None)
    game = Game(save_seconds=3600.0)
    letters: list[DeadLetter] = []
    system = await cluster.start(1, game.store)
    host = await cluster.add_node(game.host, shutdown_timeout=1, on_dead_letter=letters.append)

    async def send_late() -> None:
        await asyncio.sleep(15)
        await cluster.kill("n1")
        await cluster.run_on(host, lambda node: node.ref("checkpoint/late", Checkpoint).send("save"))

    await cluster.run_on(host, game.spawn_stuck_player)
    await start_players(system, 3600.0)
    seconds, _ = await asyncio.gather(seconds_to_stop(cluster, host), send_late())
    assert 20 < seconds <= 1 + max(Cutoff) + LINGER_SECONDS
    assert [letter.message for letter in letters] == ["save"]
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert len(errors) == 2
    assert f"saves cancelled in on_stop: {len(KEYS)}," in errors[0]
    assert "ordinary actors in time (saves cancelled in on_stop: 1)" in errors[1]


@pytest.mark.parametrize(
    "delay", [0.004, *(pytest.param(step / 2000, marks=pytest.mark.slow) for step in range(9, 40))]
)
async def test_no_call_meets_the_closing_connection_even_if_the_table_is_late(
    cluster: Cluster, delay: float
) -> None:
    """[ACTOR-112] SHARD-4: A call to a distributed actor on a stopping node succeeds or raises NotSentError.

    Its outcome is never unknown, even if the caller is cut off from the leader and so cannot learn that the
    node no longer hosts the actor.
    """
    journal = Journal()
    await cluster.start(1)
    host = await cluster.add_node(journal.host)
    caller = await cluster.add_node()

    async def call_during_the_stop(system: DistributedActorSystem) -> set[str]:
        calls: list[asyncio.Task[int]] = []
        for key in range(200):
            calls.append(asyncio.create_task(room(system, key).ask(Note(1), timeout=1)))
            await asyncio.sleep(0.0002)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        return {type(outcome).__name__ for outcome in outcomes}

    assert await cluster.run_on(caller, call_during_the_stop) == {"int"}
    cluster.partition([caller], ["n1"])
    outcomes, _ = await asyncio.gather(
        cluster.run_on(caller, call_during_the_stop), seconds_to_stop(cluster, host, delay)
    )
    assert outcomes == {"int", "NotSentError"}
