"""Check that an application's replicated state survives randomly injected faults."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import NamedTuple

from casty.base import platform
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import CastyError, SystemStoppedError
from casty.network.roles import MEMBER
from casty.raft.types import Index, NodeId
from casty.testing.cluster import Cluster, Setup
from casty.testing.failures import FailureMonitor
from casty.testing.recorder import Recorder
from casty.testing.sim.computers import TraceHandler
from casty.testing.sim.faults import FAULTS, Faults
from casty.testing.snapshots import are_equal
from casty.testing.virtual_time import run

CALLERS = 3
PAUSE_SECONDS = 0.2
"""Maximum delay between consecutive operations of one caller."""

LINES_MAX = 60
FINISH_SECONDS = 600.0
"""Time allowed for outstanding calls and final checks after the workload's duration has elapsed."""

type Operation = Callable[[DistributedActorSystem, Random], Awaitable[object]]


def run_with_faults(
    setup: Setup,
    operation: Operation,
    check: Callable[[DistributedActorSystem], Awaitable[object]] | None = None,
    *,
    seeds: Iterable[int] = range(100),
    size: int = 3,
    seconds: float = 10.0,
    on_members: bool = False,
) -> None:
    """Run a workload on a simulated cluster under random faults, once per seed.

    Several concurrent callers run `operation` in a loop while nodes are killed, restarted, paused and
    partitioned, leaders change, and disks slow down or fail. These guarantees are checked for every message
    to a replicated actor, every `execute`, and every `append_command`, forwarded or not:

    - It takes effect at most once, and in the order of the calls.
    - It has taken effect if the caller got a result, and never does after an error whose `effect` is "no".
    - Once it has taken effect, every later query and read barrier sees it.
    - A message never takes effect after a later query from the same node.
    - The apply callback gives the same result or rejection on every member, and `execute` delivers that one. A
      retry with the same idempotency key gets the first call's.

    After the faults stop, all members must converge on the same state. The state of an apply callback is
    compared through its snapshots. Only the items of dicts and sets may be in another order.

    A bug, such as a misspelled name or a missing reply, causes the same errors as a fault. So the workload
    also runs once without faults or `check`. In that run, no operation may raise and no actor may fail.

    Any exception is annotated with the failing seed and the most recent events.

    Args:
        setup: Called with each member's system before it starts, and again on every restart. May be async.
        operation: One step of the workload. It is called with a non-member node and a seeded random
            number generator, and need not catch errors that the faults cause.
        check: Called with the non-member node at the end of each run, to assert your own invariants.
        seeds: The seeds to run. Pass ``seeds=[17]`` to reproduce a failure of seed 17.
        size: Number of members.
        seconds: Duration of the workload for each seed, in seconds of virtual time.
        on_members: Call each `operation` with a random member, and `check` with every member, instead of with
            the non-member node. They can then use the log. With `clients=True` in `set_apply_callback`, the
            non-member node can call `execute` too.

    Raises:
        AssertionError: A guarantee was violated, or the members' states differ.
        ValueError: `seeds` is empty.

    Example:
        >>> from casty import ReplicatedActor
        >>> from casty.testing import run_with_faults
        >>> class Counter(ReplicatedActor[int]):
        ...     def __init__(self):
        ...         self.total = 0
        ...     async def receive(self, msg, ctx):
        ...         self.total += msg
        >>> def setup(system):
        ...     system.replicate("counter", Counter)
        >>> async def add(system, random):
        ...     await system.ref("counter", Counter).ask(random.randint(1, 9))
        >>> run_with_faults(setup, add, seeds=[0], seconds=1)
    """
    seed = None
    for seed in seeds:
        _run_trial(_Trial(setup, operation, check, seed, size, seconds, on_members, has_faults=True))
    if seed is None:
        msg = f"seeds={seeds!r} is empty, so nothing was tested; pass at least one seed, such as seeds=[0]"
        raise ValueError(msg)
    # This run comes last, so that it cannot disturb the counts that `operation` keeps for `check`.
    _run_trial(_Trial(setup, operation, None, seed, size, seconds, on_members, has_faults=False))


def _run_trial(trial: _Trial) -> None:
    """Run a trial in virtual time, and add to any exception what is needed to reproduce it."""
    seed = trial.seed
    try:
        run(trial.run, seed=seed, timeout=trial.seconds + FINISH_SECONDS)
    except BaseException as error:
        if not trial.has_faults:
            error.add_note("This happened in an additional run without faults, so no fault explains it.")
        error.add_note(f"Seed {seed} failed. To repeat it, call run_with_faults(..., seeds=[{seed}]).")
        trace = trial.cluster.computers.trace[-LINES_MAX:]
        error.add_note("\n".join(["What happened last, in seconds of virtual time:", *trace]))
        raise


@dataclass
class _Trial:
    """One run of the workload, with a single seed."""

    setup: Setup
    operation: Operation
    check: Callable[[DistributedActorSystem], Awaitable[object]] | None
    seed: int
    size: int
    seconds: float
    on_members: bool
    has_faults: bool
    cluster: Cluster = field(default_factory=Cluster)
    recorder: Recorder = field(default_factory=Recorder)

    async def run(self) -> None:
        random = Random(f"{self.seed} trial")
        options = {"snapshot_every": random.choice((None, 20, 100)), "kept_entries": random.choice((0, 20))}
        system = await self.cluster.start(self.size, self._prepare, **options)
        self.recorder.attach(system)
        computers = self.cluster.computers
        kinds = random.sample(FAULTS, random.randint(2, len(FAULTS)))
        faults = Faults(computers, self.seed, kinds, random.choice((0.5, 2.0)), random.choice((0.5, 2.0)))
        with TraceHandler(computers, logging.WARNING):
            _failure_monitor().faults = "random" if self.has_faults else "none"
            if self.has_faults:
                faults.start()
            callers = [self._repeat(f"caller {number}", self._call, system) for number in range(CALLERS)]
            await asyncio.gather(*callers, self._repeat("reader", self._read, system))
            faults.stop()
            self._require_no_violation()
            await self._finish_shutdowns()
            await self._compare_states()
            await self._run_check(system)
            self._require_no_violation()

    async def _run_check(self, system: DistributedActorSystem) -> None:
        """Call the user's check, once every node can reach every member again."""
        if self.check is None:
            return
        names = self.cluster.computers.names
        for name in names:
            await self.cluster.run_on(name, partial(_wait_until_connected, names))
        await _wait_until_connected(names, system)
        if self.on_members:
            for name in names:
                await self.cluster.run_on(name, self.check)
        else:
            await self.check(system)

    async def _finish_shutdowns(self) -> None:
        """Wait for the graceful shutdowns in progress.

        A member keeps serving while its actors drain (ACTOR-26), so it looks ready until it exits.
        """
        programs = self.cluster.computers.programs
        while any(program.told_to_leave.done() for program in programs.values()):
            await asyncio.sleep(PAUSE_SECONDS)

    def _prepare(self, system: DistributedActorSystem) -> object:
        self.recorder.attach(system)
        return self.setup(system)

    async def _repeat(self, name: str, step: Operation, system: DistributedActorSystem) -> None:
        """Call `step` repeatedly, stopping as soon as a guarantee is violated.

        Stopping early keeps the cause of the violation at the end of the trace.
        """
        random = Random(f"{self.seed} {name}")
        loop = asyncio.get_running_loop()
        until = loop.time() + self.seconds
        while loop.time() < until and self.recorder.violation is None:
            await step(system, random)
            await asyncio.sleep(random.uniform(0, PAUSE_SECONDS))

    async def _call(self, system: DistributedActorSystem, random: Random) -> None:
        try:
            if not self.on_members:
                await self.operation(system, random)
            elif names := sorted(self.cluster.systems):
                await self.cluster.run_on(random.choice(names), lambda member: self.operation(member, random))
        except Exception as error:
            if not _failure_monitor().excuse(error):
                raise
            self.cluster.computers.note(f"a caller got {error!r}")

    async def _read(self, system: DistributedActorSystem, random: Random) -> None:
        """Run a read barrier on a random member, since the user's workload may never run one."""
        names = sorted(self.cluster.systems)
        if names:
            with contextlib.suppress(CastyError):
                await self.cluster.run_on(random.choice(names), lambda member: member.read_barrier(timeout=1.0))

    # ---------------------------------------------------------------------------------------------- guarantees

    def _require_no_violation(self) -> None:
        violation = self.recorder.violation
        if violation is not None:
            raise AssertionError(f"this guarantee is broken: {violation}")

    async def _compare_states(self) -> None:
        """Check that all members converge on the same state after the faults have stopped."""
        cluster = self.cluster
        names = self.cluster.computers.names
        while True:
            await cluster.wait_ready()
            with contextlib.suppress(SystemStoppedError):  # an earlier disk fault may still stop a member
                found = [await cluster.run_on(name, _states) for name in names if name in cluster.systems]
                if len(found) == len(names) and len({each.last_applied for each in found}) == 1:
                    break
            await asyncio.sleep(PAUSE_SECONDS)
        first, *others = found
        for number, other in enumerate(others, 2):
            text = f"n1 and n{number} have different snapshots after the same commands"
            if first.store != other.store:
                raise AssertionError(f"{text}: the store has {_difference(first.store, other.store)}")
            if first.callback is None or other.callback is None:
                continue
            if not are_equal(first.callback, other.callback):
                raise AssertionError(
                    f"{text}: the callback has {_difference(first.callback, other.callback)}. If only the "
                    "order of a set differs, sort the set when you save it as a list"
                )


def _failure_monitor() -> FailureMonitor:
    monitor = platform.current().failure_observer
    assert isinstance(monitor, FailureMonitor), "a trial runs in virtual time"
    return monitor


async def _wait_until_connected(members: list[str], system: DistributedActorSystem) -> None:
    """Wait until a node has a working connection for actor messages to each of the other members."""
    parts = parts_of(system)
    for name in members:
        while name != system.node_id:
            connection = parts.remote.connection_to(NodeId(name), MEMBER)
            if connection is not None:
                await parts.mesh.pings.reach([connection])  # after a power cut, a dead connection looks open
                if connection.is_open:
                    break
            await asyncio.sleep(PAUSE_SECONDS)


class _States(NamedTuple):
    """Snapshots of one member's replicated state, for comparison with the other members."""

    last_applied: int
    store: bytes
    callback: bytes | None
    """The apply callback's snapshot, or None if no snapshot callbacks are registered."""


async def _states(system: DistributedActorSystem) -> _States:
    await system.read_barrier()
    parts = parts_of(system)
    states = _States(system.last_applied, b"".join(parts.engine.store.snapshot() or ()), None)
    if (callbacks := parts.raft_host.applier.callbacks).has_snapshots:
        snapshot = await callbacks.create(Index(system.last_applied), None)
        return states._replace(callback=snapshot.whole())
    return states


def _difference(one: bytes, other: bytes) -> str:
    at = next((at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), 0)
    near = slice(max(0, at - 40), at + 80)
    return f"{one[near]!r} and {other[near]!r}, at byte {at}"
