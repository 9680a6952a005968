"""Run one seed: a few episodes, each with a fault or a graceful change, and then a calm period."""

import asyncio
from collections.abc import Generator
from contextlib import contextmanager, suppress
from random import Random
from typing import Final
from unittest.mock import patch

from casty import CastyError, DistributedActorSystem, SystemStoppedError
from casty.network import connection, excess
from casty.network.mesh import PEER_LIST_SECONDS
from casty.testing import Cluster, run
from casty.testing.sim.process import Host
from tests.simulation import Outcome
from tests.simulation.topics.application import TOPICS, Application, Plug
from tests.simulation.topics.checks import RECOVERY_SECONDS, violations
from tests.simulation.topics.history import Bulletin, Fault, History, Life

CALM_SECONDS: Final = 12.0
"""Long enough for the gap that a node repeats while it misses a peer."""

LINK_SECONDS: Final = 2.5
"""The time within which a new process has links to all its peers. One that stops earlier cannot tell it so."""

RUN_SECONDS_MAX: Final = 600


def run_seed(seed: int) -> Outcome:
    """Run one seed in virtual time, and describe each violation."""
    # With these limits, a few messages stop a node from reading, and make the publishers wait for it.
    with patch.object(excess, "PEER_BYTES_MAX", 1000), patch.object(connection, "HIGH_WATER", 16 << 10):
        return Outcome.of(run(lambda: Scenario(Random(seed)).run(), seed=seed, timeout=RUN_SECONDS_MAX))


class Scenario:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._cluster = Cluster()
        self._history = History(lambda: self._cluster.computers.clock.now)
        self._applications: dict[Life, Application] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._has_wall = False

    async def run(self) -> list[str]:
        rng = self._rng
        history = self._history
        size = rng.choice((1, 3))
        await self._cluster.start(size, self._set_up, heartbeat_interval=0.5, election_timeout=2.0)
        for _ in range(4 - size):
            await self._cluster.add_node(self._set_up)
        await asyncio.sleep(1)
        for node in self._cluster.computers.names:
            self._begin_life(node)
        await asyncio.sleep(LINK_SECONDS)
        episodes = [self._join, self._restart]
        if rng.random() < 0.8:
            episodes += [self._crash, self._pause, self._partition, self._partition, self._reset]
            episodes += [self._restart_in_partition, self._join_behind_wall, self._stop_reading]
        for _ in range(rng.randint(1, 4)):
            await asyncio.sleep(rng.choice((0.01, 0.2, 2)))
            await rng.choice(episodes)()
        await asyncio.sleep(rng.choice((0.01, 1)))
        if rng.random() < 0.3 and len(self._cluster.computers.members) > 1:
            await self._leave()
        await self._finish()
        problems = list(violations(history))
        for task in self._tasks:
            if not task.cancel():
                task.result()
        return [*problems, f"the faults were {history.faults}"] if problems else []

    async def _finish(self) -> None:
        """Let the nodes recover. Then each one publishes again, which must need no gap."""
        running = self._history.running().values()
        for life in running:
            self._applications[life].is_busy = False
        await asyncio.sleep(RECOVERY_SECONDS + 1)
        for life in running:
            for topic in TOPICS:
                await self._cluster.run_on(life.node, lambda _: self._applications[life].publish(topic))  # noqa: B023
        # The old node behind a wall hears of the new one only from a member's next list.
        await asyncio.sleep(CALM_SECONDS + PEER_LIST_SECONDS * self._has_wall)
        for life in running:
            for topic in TOPICS:
                self._history.presence[life, topic] = await self._cluster.run_on(
                    life.node,
                    lambda system: system.topic(topic, Bulletin).present(),  # noqa: B023
                )

    # ------------------------------------------------------------------------------------------------ processes

    async def _set_up(self, system: DistributedActorSystem) -> None:
        await system.spawn(Plug, name="plug")

    def _begin_life(self, node: str) -> None:
        life = Life(node, len(self._history.lives))
        self._history.lives.append(life)
        rng = Random(self._rng.random())

        async def run_application(system: DistributedActorSystem) -> None:
            self._applications[life] = Application(system, life, self._history, rng)
            await self._applications[life].run()

        async def run_until_the_process_ends() -> None:
            with suppress(SystemStoppedError):
                await self._cluster.run_on(node, run_application)

        self._tasks.append(asyncio.create_task(run_until_the_process_ends()))

    async def _start(self, node: str) -> None:
        self._cluster.computers.start(self._host(node))
        while node not in self._cluster.systems:
            await asyncio.sleep(0.001)
        self._begin_life(node)

    async def _end(self, node: str, *, is_graceful: bool) -> None:
        life = self._history.running()[node]
        await (self._cluster.stop(node) if is_graceful else self._cluster.kill(node))
        life.has_ended = True

    def _host(self, node: str) -> Host:
        computers = self._cluster.computers
        return computers.hosts[computers.names.index(node)]

    def _nodes(self, count: int) -> list[str]:
        return self._rng.sample(sorted(self._history.running()), count)

    def _seconds(self) -> float:
        return self._rng.choice((0.1, 1.5, 3.0, 7.0, 13.0))

    @contextmanager
    def _fault(self, kind: str, nodes: set[str] | None) -> Generator[Fault]:
        fault = Fault(kind, nodes, self._history.now())
        self._history.faults.append(fault)
        yield fault
        fault.end = self._history.now()

    @contextmanager
    def _change(self) -> Generator[None]:
        """Make a graceful change, which excuses no gap unless the nodes are still recovering from a fault."""
        now = self._history.now()
        if any(each.kind != "wall" and now < each.end + RECOVERY_SECONDS for each in self._history.faults):
            with self._fault("change during a recovery", None):
                yield
        else:
            yield

    # ------------------------------------------------------------------------------------------------- episodes

    async def _join(self) -> None:
        with self._change():
            await self._start(self._cluster.computers.add_non_member(self._set_up, {}))
            await asyncio.sleep(LINK_SECONDS)

    async def _restart(self) -> None:
        [node] = self._nodes(1)
        # The only member has no seed to dial, so it publishes before the others have found it again.
        is_alone = self._cluster.computers.members == [node]
        with self._fault("restart of the only member", None) if is_alone else self._change():
            await self._end(node, is_graceful=True)
            await asyncio.sleep(self._seconds())
            await self._start(node)
            await asyncio.sleep(LINK_SECONDS)

    async def _leave(self) -> None:
        """A node stops for good. Those that do not hear of that will miss it for ever."""
        if not self._history.faults:
            await self._end(self._nodes(1)[0], is_graceful=True)

    async def _crash(self) -> None:
        [node] = self._nodes(1)
        with self._fault(f"crash of {node}", None):
            await self._end(node, is_graceful=False)
            await asyncio.sleep(self._seconds())
            await self._start(node)

    async def _pause(self) -> None:
        [node] = self._nodes(1)
        with self._fault(f"pause of {node}", None) as fault:
            self._cluster.pause(node)
            await asyncio.sleep(self._seconds())
            self._cluster.resume(node)
        self._history.pauses.append(Fault("pause", {node}, fault.start, fault.end))

    def _cut(self, node: str, others: list[str]) -> None:
        """Block the traffic to a node, from it, or both."""
        ways = self._rng.choice(((1,), (-1,), (1, -1)))
        for other in others:
            for way in ways:
                self._cluster.computers.network.cut(
                    *(self._host(node).address, self._host(other).address)[::way]
                )

    async def _partition(self) -> None:
        node, *others = self._nodes(self._rng.randint(2, 4))
        with self._change(), self._fault(f"partition of {node}", {node, *others}):
            self._cut(node, others)
            await asyncio.sleep(self._seconds())
            self._cluster.heal()

    async def _restart_in_partition(self) -> None:
        """The new process cannot tell its peers what they have missed of the old one."""
        node, *others = self._nodes(self._rng.randint(2, 4))
        with self._fault(f"restart of {node}, apart from {others}", None):
            self._cut(node, others)
            await asyncio.sleep(self._seconds())
            await self._end(node, is_graceful=self._rng.random() < 0.3)
            self._cluster.heal()
            await self._start(node)

    async def _reset(self) -> None:
        """One of the two connections between a pair of nodes breaks."""
        node, other = self._nodes(2)
        ends = [end for end in self._host(node).interface.ends if end.there.host == self._host(other).address]
        if ends := [end for end in ends if hasattr(end, "peer")]:
            with self._fault("reset", {node, other}):
                self._rng.choice(ends).reset()

    async def _join_behind_wall(self) -> None:
        """A new node and an old one hear of each other from a member, but can never connect.

        Neither is a member, because members repeat their lists of peers only to the other nodes.
        """
        computers = self._cluster.computers
        if self._has_wall:
            return
        self._has_wall = True
        old = self._rng.choice([node for node in computers.names if node not in computers.members])
        new = computers.add_non_member(self._set_up, {})
        pair = self._host(old).address, self._host(new).address
        for way in (pair, pair[::-1]):
            computers.network.wall(*way, refuses=self._rng.random() < 0.5)
        self._history.faults.append(Fault("wall", {old, new}, self._history.now()))
        with self._change():
            await self._start(new)
            await asyncio.sleep(LINK_SECONDS)

    async def _stop_reading(self) -> None:
        """A node stays connected to a peer, but reads nothing from it."""
        node, peer = self._nodes(2)
        seconds = self._rng.choice((4.0, 14.0, 14.0))  # a publisher gives up on the peer after 10 s
        ballast = bytes(self._rng.choice((1000, 300_000, 300_000)))

        async def clog(system: DistributedActorSystem) -> None:
            with suppress(CastyError):
                for message in (seconds, None, bytes(1000), None, ballast):
                    await system.ref("plug", Plug, node=node).send(message)

        with self._change(), self._fault(f"{node} does not read {peer}", {node, peer}):
            await self._cluster.run_on(peer, clog)
            await asyncio.sleep(seconds)
