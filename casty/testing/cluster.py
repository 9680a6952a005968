"""`Cluster`: real nodes in one test, in virtual time, with disks in memory. Nodes can be killed and cut off."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import combinations
from typing import Any, Unpack

from casty.base import platform
from casty.base.arguments import checked_callable, checked_count
from casty.client.client import Client, ClientOptions
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import SystemStoppedError
from casty.raft.types import NodeId
from casty.replicated.api.jobs import Handler, JobContext, JobOf
from casty.testing.advance import QUIET_SECONDS, SETTLE_SECONDS, idle_seconds
from casty.testing.sim.computers import Computers, Program
from casty.testing.sim.process import Host, Process
from casty.testing.virtual_time import SYNC_SECONDS

PORT = 4000
READY_SECONDS = 60.0
POLL_SECONDS = 0.01
FAKE_CONCURRENCY = 1000
SHARED_OPTIONS = "cluster", "context"
"""Those that must be the same on all nodes, also on that of the test."""

type Setup = Callable[[DistributedActorSystem], object]
"""Prepares a node before it starts. May be async."""

type _SetUp = Callable[[DistributedActorSystem], Awaitable[None]]


class Cluster:
    """A cluster for tests. Use it in `casty.testing.run`, or take the fixture `cluster` of pytest.

    ```python
    system = await cluster.start(3, lambda system: system.replicate("orders", Orders))
    await system.ref("orders", Orders).ask(Put("x", 1))
    await cluster.kill(await cluster.leader())
    await system.ref("orders", Orders).ask(Put("x", 2))
    ```

    The nodes are called n1, n2 and so on. Each has its own event loop, threads and disk. The disk keeps its
    files when the node is killed.
    """

    def __init__(self) -> None:
        self._nodes: _Nodes | None = None
        self._system: DistributedActorSystem | None = None
        self._fakes: dict[Any, Handler[Any, Any]] = {}

    async def start(
        self, size: int = 3, setup: Setup = lambda system: None, **options: Any
    ) -> DistributedActorSystem:
        """Starts the nodes, and returns when the cluster has formed.

        The result is the test's own node, which is connected to all others, but no member. `setup` is called
        with each new system before it starts, also after a restart: call `replicate`, `spawn` and `singleton`
        there. `options` are those of `DistributedActorSystem`, for the members. The test's node gets `cluster`
        and `context`, too, because all nodes must share these.

        Raises what `setup` or the start of a node raises, and RuntimeError outside of virtual time or if the
        cluster was started before.
        """
        process = platform.current()
        if not isinstance(process, Process):
            msg = "a Cluster needs virtual time: call it in casty.testing.run(), or use the fixture `cluster`"
            raise RuntimeError(msg)
        if self._nodes is not None:
            msg = "this cluster was started before; create another Cluster"
            raise RuntimeError(msg)
        self._nodes = nodes = _Nodes(process.host, size, partial(self._set_up, setup), options)
        process.at_end.callback(nodes.end)
        for host in nodes.hosts:
            nodes.start(host)
        self._system = client = nodes.new_system(process, 0, member=False, node_id="test", **nodes.shared)
        for job in self._fakes:
            self._add_fake(client, job)
        entered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._client = asyncio.create_task(_keep(client, entered), name="the test's node")
        await entered
        await self.wait_ready()
        reaches = parts_of(client).remote.reaches
        await self._until(lambda: all(reaches(NodeId(name)) for name in nodes.names), "the test reaches all")
        return client

    async def _set_up(self, setup: Setup, system: DistributedActorSystem) -> None:
        done = setup(system)
        if inspect.isawaitable(done):
            await done
        for job in self._fakes:
            parts_of(system).workers.retire(job)

    def connect(self, **options: Unpack[ClientOptions]) -> Client:
        """A new light client of this cluster, on the test's computer. `options` are those of `casty.connect`.

        By default its name is "client", and it has the `cluster` and `context` of the members. Raises the
        errors of `casty.connect`, and RuntimeError before the start.
        """
        nodes = self.computers
        merged: dict[str, Any] = {"name": "client", **nodes.shared, **options}
        return Client(nodes.seeds, **merged)

    async def wait_ready(self) -> None:
        """Waits until all nodes run and are ready. Raises TimeoutError if that takes longer than a minute."""
        await asyncio.gather(*map(self._wait_ready, self.computers.names))

    @property
    def systems(self) -> Mapping[str, DistributedActorSystem]:
        """The nodes that run, by name, to read their properties. Use `run_on` to call their methods."""
        nodes = self.computers
        running = ((nodes.name_of(host), program.system) for host, program in nodes.programs.items())
        return {name: system for name, system in running if system is not None}

    async def leader(self) -> str:
        """The name of the node that leads, as a majority says. Waits until there is one.

        Raises TimeoutError if none is elected, for example because too many nodes are missing.
        """
        return await self._until(self._leader, "a node leads")

    def _leader(self) -> str | None:
        named = [str(system.leader_id) for system in self.systems.values()]
        leading = [name for name, system in self.systems.items() if system.is_leader]
        return next((name for name in leading if 2 * named.count(name) > len(self.computers.hosts)), None)

    async def run_on[T](self, node: str, function: Callable[[DistributedActorSystem], Awaitable[T]]) -> T:
        """Calls the function on a node, with its system and in its event loop, and returns the result.

        Raises what the function raises, SystemStoppedError if the node ends before, and ValueError if no such
        node runs.
        """
        nodes, host = self.computers, self._host(node)
        if (program := nodes.programs.get(host)) is None:
            msg = f"node {node!r} does not run; restart it first"
            raise ValueError(msg)
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        async def call() -> None:
            try:
                result = await function(await asyncio.shield(program.started))
            except GeneratorExit:
                _settle(outcome.set_exception, outcome, SystemStoppedError(f"node {node} has ended"))
                raise
            except BaseException as error:
                _settle(outcome.set_exception, outcome, error)
            else:
                _settle(outcome.set_result, outcome, result)

        process = program.process
        task = process.loop.create_task(call(), context=process.context.copy())
        try:
            return await outcome
        finally:
            task.cancel()

    # ------------------------------------------------------------------------------------- the time and jobs

    @property
    def now(self) -> datetime:
        """The time of the wall clocks, in UTC. Each test begins at the start of 1970."""
        test = self.computers.test
        return datetime.fromtimestamp(test.clock.now + test.wall_clock_offset, UTC)

    async def advance(
        self,
        duration: timedelta = timedelta(),
        /,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
    ) -> None:
        """Lets this much time pass for replicated actors. Their timers and jobs happen in their order.

        `now` and `ctx.time` skip the time in which nothing is due and no job runs, so days cost almost nothing.
        The event loops do not skip it: `asyncio.sleep`, leases and the timers of ordinary actors notice only a
        few seconds. Raises ValueError for a negative time, and TimeoutError if no node leads.
        """
        duration += timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)
        if duration < timedelta():
            raise ValueError(f"the time to advance must not be negative: {duration.total_seconds():g} s")
        end = self.now + duration
        while self.now < end:
            idle = await self._idle_seconds()
            left = (end - self.now).total_seconds()
            if (skipped := min(idle, left) - SETTLE_SECONDS) > 0:
                for host in (self.computers.test, *self.computers.hosts):
                    host.wall_clock_offset += skipped
                await asyncio.sleep(SETTLE_SECONDS)
        await asyncio.sleep(2 * QUIET_SECONDS)  # for the timers of the last moment

    async def _idle_seconds(self) -> float:
        """Watches the leader for a moment."""
        system = self.systems[await self.leader()]
        index = system.commit_index
        await asyncio.sleep(QUIET_SECONDS)
        replicas = parts_of(system).replicas
        return idle_seconds(replicas) if replicas.pipeline.is_ready and system.commit_index == index else 0.0

    def worker[J, R](self, job: Callable[..., JobOf[J, R]], handler: Handler[J, R]) -> None:
        """Lets this handler do all jobs of the class from now on, in place of the workers of the members.

        Call it before or after the start, and again for another handler. It runs in the test's event loop, also
        if it is a plain function. Raises TypeError for a wrong argument, at the latest in `start`.
        """
        checked_callable("handler", handler)
        if job not in self._fakes and self._system is not None:
            self._add_fake(self._system, job)
            for program in self.computers.programs.values():
                if program.system is not None:
                    program.process.context.run(parts_of(program.system).workers.retire, job)
        self._fakes[job] = handler

    def _add_fake(self, system: DistributedActorSystem, kind: Any) -> None:
        async def handle(job: object, ctx: JobContext) -> Any:
            result = self._fakes[kind](job, ctx)
            return await result if inspect.isawaitable(result) else result

        system.worker(kind, handle, concurrency=FAKE_CONCURRENCY)

    # --------------------------------------------------------------------------------------------- the faults

    async def kill(self, node: str) -> None:
        """Ends the node at once, as SIGKILL does. Does nothing if it does not run."""
        nodes, host = self.computers, self._host(node)
        killed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def kill() -> None:  # not in an iteration of an event loop, because code of the node runs here
            if host.process is not None:
                nodes.kill(host, power=False)
            killed.set_result(None)

        nodes.clock.after(0, kill)
        await killed

    async def restart(self, node: str) -> None:
        """Starts the node again, and waits until it is ready. If it runs, it is first shut down in order.

        Raises TimeoutError if the node does not get ready, for example because too many others are missing.
        """
        nodes, host = self.computers, self._host(node)
        if (program := nodes.programs.get(host)) is not None:
            program.leave()
        await self._until(lambda: host.process is None, f"node {node} has ended")
        nodes.start(host)
        await self._wait_ready(node)

    def partition(self, *groups: Iterable[str]) -> None:
        """Cuts the network between these groups of nodes, until `heal`. The test itself reaches all nodes."""
        network = self.computers.network
        for some, others in combinations(groups, 2):
            for one in sorted(some):
                for other in sorted(others):
                    pair = self._host(one).address, self._host(other).address
                    network.cut(*pair)
                    network.cut(*reversed(pair))

    def resize_disk(self, node: str, size: int) -> None:
        """Sets the size of a node's disk in bytes; at first it is 1 TiB. Files stay, also if they take more."""
        self._host(node).disk.capacity = checked_count("size", size, least=1, unit=" bytes")

    def heal(self) -> None:
        """Ends all partitions."""
        self.computers.network.heal_all()

    # ------------------------------------------------------------------------------------------------- inside

    @property
    def computers(self) -> _Nodes:
        """The simulated computers and their processes. Raises RuntimeError before the start. Not for users."""
        if self._nodes is None:
            msg = "the cluster has not been started: await cluster.start() first"
            raise RuntimeError(msg)
        return self._nodes

    def _host(self, node: str) -> Host:
        nodes = self.computers
        if node not in nodes.names:
            msg = f"there is no node {node!r}; the nodes are {', '.join(nodes.names)}"
            raise ValueError(msg)
        return nodes.hosts[nodes.names.index(node)]

    async def _wait_ready(self, node: str) -> None:
        while True:
            await self._until(lambda: self._host(node) in self.computers.programs, f"node {node} runs")
            try:
                return await self.run_on(node, lambda system: system.wait_ready(READY_SECONDS))
            except SystemStoppedError:
                pass  # it was told to restart before

    async def _until[T](self, condition: Callable[[], T | None], what: str) -> T:
        try:
            async with asyncio.timeout(READY_SECONDS):
                while not (found := condition()):
                    await asyncio.sleep(POLL_SECONDS)
                return found
        except TimeoutError:
            raise TimeoutError(f"not within {READY_SECONDS:g} s of virtual time: {what}") from None


class _Node(Program):
    def __init__(self, process: Process, create: Callable[[], DistributedActorSystem], setup: _SetUp) -> None:
        super().__init__(process)
        self.started: asyncio.Future[DistributedActorSystem] = process.loop.create_future()
        self._create = create
        self._setup = setup

    async def run(self) -> None:
        system = self._create()  # here, so that the test gets the error of a wrong option
        await self._setup(system)
        async with system as self.system:
            self.started.set_result(system)
            await self.told_to_leave


class _Nodes(Computers[_Node]):
    """The members. `test` is the computer that the test runs on."""

    def __init__(self, test: Host, size: int, setup: _SetUp, options: dict[str, Any]) -> None:
        network = test.interface.network
        before = len(network.hosts)  # of another cluster in the same test
        addresses = [f"127.1.{before}.{number + 1}" for number in range(size)]
        hosts = [Host(network.clock, network, each, network.seed, SYNC_SECONDS) for each in addresses]
        super().__init__(network, hosts)
        self.test = test
        self._failure_observer = platform.current().failure_observer
        self.names = [f"n{number + 1}" for number in range(size)]
        self.seeds = [f"{address}:{PORT}" for address in addresses]
        self.shared = {name: options[name] for name in SHARED_OPTIONS if name in options}
        self._setup = setup
        self._options = {"persistence_dir": "/data"} | options

    def new_system(self, process: Process, port: int, **options: Any) -> DistributedActorSystem:
        # Imported here, so that tests without a cluster start fast.
        from casty.cluster.system import DistributedActorSystem

        return DistributedActorSystem(process.host.address, port, self.seeds, len(self.hosts), **options)

    def new_program(self, process: Process) -> _Node:
        process.failure_observer = self._failure_observer
        node_id = self.name_of(process.host)
        return _Node(
            process, lambda: self.new_system(process, PORT, node_id=node_id, **self._options), self._setup
        )

    def name_of(self, host: Host) -> str:
        return self.names[self.hosts.index(host)] if host in self.hosts else "test"

    def inspect_end(self, program: _Node, error: BaseException | None) -> None:
        """Fails the test if a node has failed for another reason than its disk."""
        if error is not None and not program.process.host.disk.has_failed:
            error.add_note(f"node {self.name_of(program.process.host)} has ended with this error")
            raise error


async def _keep(system: DistributedActorSystem, entered: asyncio.Future[None]) -> None:
    """Runs the system until the task is cancelled."""
    try:
        async with system:
            entered.set_result(None)
            await asyncio.get_running_loop().create_future()
    except Exception as error:
        if entered.done():
            raise
        entered.set_exception(error)


def _settle[V](settle: Callable[[V], None], outcome: asyncio.Future[Any], value: V) -> None:
    if not outcome.done():
        settle(value)
