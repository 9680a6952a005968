"""Interleave the measurements of different systems, so that background load affects them all."""

from __future__ import annotations

import asyncio
import json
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
    "remote": (Operation("ask"), Operation("ask", 64)),
    "log": (Operation("append", seconds=0.2), Operation("append", 64, seconds=0.2)),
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
async def running(system: System, setup: str, options: Options) -> AsyncIterator[Running]:
    """Run a system's worker process for the duration of the block. Raise UnavailableError if it
    fails to start.
    """
    python = await asyncio.to_thread(python_of, system)
    can_choose = not system.package or "uvloop" in system.package.split()
    settings = options if can_choose else {**options, "uvloop": False}
    with tempfile.TemporaryFile() as errors:
        arguments = ("-m", "bench.peers", system.module, setup, json.dumps({"options": settings}))
        child = await start(*arguments, python=python, errors=errors, variables=variables_of(system))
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
        self._running: list[Running] = []

    async def run(self, systems: Sequence[System], options: Options, show: Callable[[Result], None]) -> None:
        """Measure each workload and pass its result to `show`, including a partial result if interrupted."""
        for setup, operations in groupby(self._operations, lambda operation: operation.setup or self._group):
            async with AsyncExitStack() as stack:
                self._running.clear()
                for system in systems:
                    if setup in system.setups:
                        try:
                            self._running.append(
                                await stack.enter_async_context(running(system, setup, options))
                            )
                        except UnavailableError as error:
                            self._complain(f"skipping {system.name}: {error}")
                for operation in operations:
                    samples: dict[str, list[Sample]] = {each.system.name: [] for each in self._running}
                    try:
                        await self._measure(operation, samples)
                    finally:
                        if measured := {name: each for name, each in samples.items() if each}:
                            show(Result(self._group, operation.name, operation.in_flight, measured))

    async def _measure(self, operation: Operation, samples: dict[str, list[Sample]]) -> None:
        for number in range(-1, self._rounds):
            for each in self._running[:: 1 if number % 2 else -1]:  # alternate which system goes first
                if operation.name in each.system.unsupported:
                    continue
                try:
                    sample = await each.measure(operation)
                except UnavailableError as error:
                    self._running.remove(each)
                    self._complain(f"skipping {each.system.name} from now on: {error}")
                else:
                    if number >= 0:  # the first round warms up
                        samples[each.system.name].append(sample)
