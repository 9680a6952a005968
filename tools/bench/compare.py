"""Compare systems in interleaved rounds, so that neither background load nor chance favors one of them.

A process keeps its hash seed, memory layout and files for life, and they make it a little faster or slower than
an identical one. More rounds on the same processes cannot average that out, so the systems are restarted
regularly. See Mytkowicz et al., "Producing Wrong Data Without Doing Anything Obviously Wrong!" (ASPLOS 2009).
"""

import asyncio
import json
import random
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import groupby
from typing import IO, Final, NamedTuple, cast

from child import Child, start

from bench.counters import CLIENTS, IN_FLIGHT
from bench.results import Result
from bench.systems import System, UnavailableError, python_of, variables_of
from bench.worker import TIMEOUT_SECONDS, Options, Request, Sample, ask

ROUNDS_PER_START: Final = 2
"""The number of rounds on one set of processes. The second reverses the order of the first."""


class Operation(NamedTuple):
    """A workload to measure, with its concurrency, batch size and duration per round."""

    name: str
    in_flight: int = 1
    batch: int = 1
    seconds: float = 0.1
    setup: str = ""
    """The function in a system's `bench.peers` module that prepares this workload. Defaults to the
    group name.
    """


GROUPS: Final = {
    "client": (
        Operation("transfer_by_clients", CLIENTS, seconds=1, setup="transfers"),
        Operation("transfer", IN_FLIGHT, seconds=1, setup="transfers"),
        Operation("transfer_among_ten", IN_FLIGHT, seconds=1, setup="transfers"),
        Operation("transfer", seconds=0.5, setup="transfers"),
        Operation("audit", IN_FLIGHT, seconds=0.5, setup="transfers"),
        Operation("checkout", IN_FLIGHT, seconds=1, setup="checkouts"),
        Operation("checkout", seconds=0.5, setup="checkouts"),
        Operation("add", IN_FLIGHT, seconds=0.5),
        Operation("add", seconds=0.5),
        Operation("add_by_clients", CLIENTS, seconds=0.5),
        Operation("query", IN_FLIGHT, seconds=0.5),
        Operation("query", seconds=0.5),
        Operation("observe", seconds=1, setup="observers"),
    ),
    "local": (Operation("send", batch=1000), Operation("ask", batch=100), Operation("spawn", batch=20)),
    "remote": (
        Operation("ask"),
        Operation("ask", 64),
        Operation("document", seconds=0.3, setup="echo"),
        Operation("dataclasses", seconds=0.3, setup="echo"),
        Operation("models", seconds=0.3, setup="echo"),
        Operation("validators", seconds=0.3, setup="echo"),
    ),
    "log": (
        Operation("execute", seconds=0.2),
        Operation("execute", 64, seconds=0.2),
        Operation("append", seconds=0.2),
        Operation("append", 64, seconds=0.2),
        Operation("forward", seconds=0.2),
        Operation("forward", 64, seconds=0.2),
    ),
    "topics": (
        Operation("publish", batch=100, seconds=0.3),
        Operation("fan_out", batch=10, seconds=0.3),
    ),
}


class Running(NamedTuple):
    """A running worker process for one of the systems being compared."""

    system: System
    child: Child
    errors: IO[bytes]

    async def measure(self, operation: Operation) -> Sample:
        """Have the worker run one round of a workload. Raise UnavailableError if it fails or times out."""
        name, in_flight, batch, seconds, _ = operation
        request = Request(work=name, in_flight=in_flight, batch=batch, seconds=seconds)
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS + 5):
                return cast("Sample", await ask(self.child, request))
        except RuntimeError as error:
            raise UnavailableError(str(error)) from error
        except (ValueError, OSError, TimeoutError) as error:
            raise UnavailableError(self.last_error()) from error

    def last_error(self) -> str:
        """Return the last line that the worker wrote to standard error."""
        self.errors.seek(0)
        lines = self.errors.read().decode(errors="replace").strip().splitlines()
        return lines[-1] if lines else "the process exited without an error message"


@asynccontextmanager
async def running(
    system: System, setup: str, options: Options, hash_seed: int | None = None
) -> AsyncIterator[Running]:
    """Run a system's worker process for the duration of the block.

    The worker and the processes that it starts use `hash_seed` as their `PYTHONHASHSEED`, if it is given.

    Raises:
        UnavailableError: The worker failed to start.
    """
    variables = variables_of(system)
    if hash_seed is not None:
        variables["PYTHONHASHSEED"] = str(hash_seed)
    python = await asyncio.to_thread(python_of, system)
    can_choose = not system.package or "uvloop" in system.package.split()
    settings = options if can_choose else {**options, "uvloop": False}
    with tempfile.TemporaryFile() as errors:
        arguments = ("-m", "bench.peers", system.module, setup, json.dumps({"options": settings}))
        child = await start(*arguments, python=python, errors=errors, variables=variables)
        found = Running(system, child, errors)
        try:
            if not child.listen:
                raise UnavailableError(found.last_error())
            yield found
        finally:
            try:
                async with asyncio.timeout(15):
                    await child.stop()
            except TimeoutError:
                await child.kill()


class Comparison:
    """A benchmark that runs one group's workloads on several systems in alternating rounds."""

    def __init__(
        self, group: str, operations: Iterable[Operation], rounds: int, complain: Callable[[str], None]
    ) -> None:
        self._group = group
        self._operations = operations
        self._rounds = rounds
        self._complain = complain
        self._failed: set[System] = set()

    async def run(self, systems: Sequence[System], options: Options, show: Callable[[Result], None]) -> None:
        """Measure each workload and pass its result to `show`, including a partial result if interrupted."""
        for setup, operations in groupby(self._operations, lambda operation: operation.setup or self._group):
            entrants = [system for system in systems if setup in system.setups]
            samples: dict[Operation, dict[str, list[Sample]]] = {
                operation: {system.name: [] for system in entrants} for operation in operations
            }
            self._failed.clear()
            try:
                for completed in range(0, self._rounds, ROUNDS_PER_START):
                    rounds = min(ROUNDS_PER_START, self._rounds - completed)
                    async with self._start(entrants, setup, options) as workers:
                        for operation, by_system in samples.items():
                            await self.measure(workers, operation, rounds, by_system)
            finally:
                for operation, by_system in samples.items():
                    if measured := {name: each for name, each in by_system.items() if each}:
                        show(Result(self._group, operation.name, operation.in_flight, measured))

    @asynccontextmanager
    async def _start(
        self, systems: Sequence[System], setup: str, options: Options
    ) -> AsyncIterator[list[Running]]:
        """Start the systems that have not failed, in random order and with the same new hash seed."""
        hash_seed = random.getrandbits(32)
        async with AsyncExitStack() as stack:
            workers: list[Running] = []
            for system in random.sample(systems, len(systems)):
                if system in self._failed:
                    continue
                try:
                    workers.append(await stack.enter_async_context(running(system, setup, options, hash_seed)))
                except UnavailableError as error:
                    self._skip(system, error)
            yield workers

    async def measure(
        self, workers: Sequence[Running], operation: Operation, rounds: int, samples: dict[str, list[Sample]]
    ) -> None:
        """Run a round to warm up and then `rounds` more, whose samples are added to `samples`."""
        # Shuffle, because a system inherits the caches and the unfinished background work of the one before it.
        order = [worker for worker in workers if operation.name not in worker.system.unsupported]
        random.shuffle(order)
        for number in range(1 + rounds):
            order.reverse()  # cancels a steady drift in the machine's speed
            for worker in order:
                if worker.system in self._failed:
                    continue
                try:
                    sample = await worker.measure(operation)
                except UnavailableError as error:
                    self._skip(worker.system, error)
                else:
                    if number > 0:
                        samples[worker.system.name].append(sample)

    def _skip(self, system: System, error: UnavailableError) -> None:
        self._failed.add(system)
        self._complain(f"skipping {system.name}: {error}")
