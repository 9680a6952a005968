"""`run_with_faults`: checks that an application's replicated state survives random faults, for many seeds."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from random import Random

from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import (
    ActorUnavailableError,
    AskTimeoutError,
    CommitUncertainError,
    NotExecutedError,
    OverloadedError,
)
from casty.replication.requests import ClientRequest, read_header
from casty.testing.cluster import Cluster, Setup
from casty.testing.sim.computers import TraceHandler
from casty.testing.sim.faults import FAULTS, Faults
from casty.testing.virtual_time import run

CALLERS = 3
PAUSE_SECONDS = 0.2
"""The longest pause between two calls of one caller."""

LINES_MAX = 60
FINISH_SECONDS = 600.0
"""How long calls may take after the faults."""

_MISSED = (ActorUnavailableError, AskTimeoutError, CommitUncertainError, NotExecutedError, OverloadedError)
"""What a call may raise because of a fault."""


def run_with_faults(
    setup: Setup,
    operation: Callable[[DistributedActorSystem, Random], Awaitable[object]],
    check: Callable[[DistributedActorSystem], Awaitable[object]] | None = None,
    *,
    seeds: Iterable[int] = range(100),
    size: int = 3,
    seconds: float = 10.0,
) -> None:
    """Runs a cluster with random faults, once for each seed, and raises AssertionError if a promise is broken.

    ::

        async def pay(system: DistributedActorSystem, random: Random) -> None:
            await system.execute(Transfer("ann", "bob", random.randint(1, 9)), to="bank")

        run_with_faults(lambda system: system.replicate("bank", Bank()), pay)

    `setup` is that of `Cluster.start`. Some callers repeat `operation` for `seconds` of virtual time. It gets a
    system that is no member, and random numbers that depend on the seed. Meanwhile nodes are killed, restarted,
    paused and cut off, leaders change, and disks are slow or fail. `operation` need not catch the errors of
    calls that such a fault prevents.

    Then the faults end. All members must have the same state, no command may be lost whose result a caller got,
    and `check` must not raise.

    The error names the seed and shows what happened. `seeds=[17]` runs only seed 17 again.
    """
    for seed in seeds:
        trial = _Trial(setup, operation, check, seed, size, seconds)
        try:
            run(trial.run, seed=seed, timeout=seconds + FINISH_SECONDS)
        except BaseException as error:
            error.add_note(f"Seed {seed} failed. To repeat it, call run_with_faults(..., seeds=[{seed}]).")
            trace = trial.cluster.computers.trace[-LINES_MAX:]
            error.add_note("\n".join(["What happened last, in seconds of virtual time:", *trace]))
            raise


@dataclass
class _Trial:
    """One seed."""

    setup: Setup
    operation: Callable[[DistributedActorSystem, Random], Awaitable[object]]
    check: Callable[[DistributedActorSystem], Awaitable[object]] | None
    seed: int
    size: int
    seconds: float
    cluster: Cluster = field(default_factory=Cluster)
    applied: dict[int, tuple[str, bytes]] = field(default_factory=dict[int, tuple[str, bytes]])
    """The commands that members have applied, by index, each with the name of its state machine."""
    acknowledged: Counter[tuple[str, bytes]] = field(default_factory=Counter[tuple[str, bytes]])
    """The commands for which a caller got a result."""

    async def run(self) -> None:
        random = Random(f"{self.seed} trial")
        options = {"snapshot_every": random.choice((None, 20, 100)), "kept_entries": random.choice((0, 20))}
        system = await self.cluster.start(self.size, self._prepare, **options)
        parts_of(system).log_client.on_done = self._note_acknowledged
        computers = self.cluster.computers
        kinds = random.sample(FAULTS, random.randint(2, len(FAULTS)))
        faults = Faults(computers, self.seed, kinds, random.choice((0.5, 2.0)), random.choice((0.5, 2.0)))
        with TraceHandler(computers, logging.WARNING):
            faults.start()
            await asyncio.gather(*(self._call(system, number) for number in range(CALLERS)))
            faults.stop()
            await self._compare()
            if self.check is not None:
                await self.check(system)

    async def _call(self, system: DistributedActorSystem, number: int) -> None:
        random = Random(f"{self.seed} caller {number}")
        loop = asyncio.get_running_loop()
        until = loop.time() + self.seconds
        while loop.time() < until:
            try:
                await self.operation(system, random)
            except _MISSED as error:
                self.cluster.computers.note(f"a caller got {error!r}")
            await asyncio.sleep(random.uniform(0, PAUSE_SECONDS))

    # -------------------------------------------------------------------------------------------- the promises

    def _prepare(self, system: DistributedActorSystem) -> object:
        parts_of(system).raft_host.applier.machines.on_command = self._note_applied
        return self.setup(system)

    def _note_applied(self, index: int, request: ClientRequest) -> None:
        self.applied[index] = request.machine, request.command

    def _note_acknowledged(self, request: ClientRequest) -> None:
        self.acknowledged[request.machine, request.command] += 1

    async def _compare(self) -> None:
        """Checks the promises, now that nothing is wrong."""
        await self.cluster.wait_ready()
        while True:
            states = [await self.cluster.run_on(name, _state) for name in self.cluster.computers.names]
            if len({index for index, _ in states}) == 1:
                break
            await asyncio.sleep(PAUSE_SECONDS)
        index, expected = states[0]
        for number, (_, state) in enumerate(states[1:], 2):
            if state != expected:
                text = _difference(expected, state)
                raise AssertionError(f"n1 and n{number} have other snapshots after the same commands: {text}")
        lost = self.acknowledged - Counter(each for at, each in self.applied.items() if at <= index)
        if lost:
            raise AssertionError(f"commands are lost, though callers got their results: {list(lost)[:3]}")


async def _state(system: DistributedActorSystem) -> tuple[int, bytes]:
    """The index of a member's last command, and the snapshots of its state machines."""
    await system.read_barrier()
    index = system.last_applied
    data = (await parts_of(system).raft_host.applier.machines.snapshot()).whole()
    return index, data[read_header(data)[1] :]


def _difference(one: bytes, other: bytes) -> str:
    at = next((at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), 0)
    near = slice(max(0, at - 40), at + 80)
    return f"{one[near]!r} and {other[near]!r}, at byte {at}"
