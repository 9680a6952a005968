"""A benchmark worker process, which runs operations on request and reports their cost.

`python -m bench.peers MODULE ROLE OPTIONS` runs the function ROLE of `bench/peers/MODULE.py`. Such a function
is an async context manager that yields something `Measured`. This module uses the standard library only,
because the systems have environments of their own.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import statistics
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from dataclasses import dataclass, field
from glob import glob
from typing import Any, Final, Protocol, TypedDict, cast

from child import Child, read_line, start

TIMEOUT_SECONDS: Final = 60
"""A process ends if one measurement takes this long."""

type Work = Callable[[int], Awaitable[object]]
"""Does an operation this many times, one after the other."""

type Roles = Mapping[str, Sequence[int | tuple[int, ...]]]
"""The ids of processes by their role. A tuple is one server that consists of several processes."""


class Options(TypedDict):
    """What the command line says about the operations."""

    nodes: int
    command: dict[str, str]
    tls: str
    """The folder of the certificates; empty without TLS."""
    uvloop: bool
    clients: int
    """How many idle clients."""


class Request(TypedDict):
    """One measurement."""

    work: str
    batch: int
    """How many operations to do between two looks at the clock."""
    in_flight: int
    seconds: float


class Sample(TypedDict):
    """The result of one measurement."""

    count: int
    """How many operations were done."""
    seconds: float
    median: float
    """The median duration of one operation, in seconds."""
    durations: dict[str, int]
    """How many batches had which duration for one operation: seconds, with two digits."""
    cpu: dict[str, float]
    """The processor time that they took, in seconds, by the role of the process. Of several processes with the
    same role it is the mean.
    """


class Measured(Protocol):
    """What the functions in the modules of the systems yield."""

    ready: str
    """The line that the process prints when it is ready, such as its address."""

    async def measure(self, request: Request) -> Sample | None:
        """Return None if this process is not the leader."""


@dataclass
class Worker:
    """Operations that this process can do."""

    works: Mapping[str, Work] = field(default_factory=dict[str, "Work"])
    ready: str = "ready"
    others: Roles = field(default_factory=dict[str, "Sequence[int]"])
    """The other processes that take part."""
    role: str = "caller"
    leads: Callable[[], bool] = lambda: True

    async def measure(self, request: Request) -> Sample | None:
        if not self.leads():
            return None
        work, batch = self.works[request["work"]], request["batch"]
        times: list[float] = []
        cpu = CpuTimes(self.others)
        own, began = time.process_time(), time.perf_counter()
        end = began + request["seconds"]

        async def lane() -> None:
            start = time.perf_counter()
            while start < end or not times:  # once at least, also where the machine is slow
                await work(batch)
                now = time.perf_counter()
                times.append(now - start)
                start = now

        await asyncio.gather(*(lane() for _ in range(request["in_flight"])))
        return {
            "count": batch * len(times),
            "seconds": time.perf_counter() - began,
            "cpu": {self.role: time.process_time() - own} | cpu.spent(),
            "median": statistics.median(times) / batch,
            "durations": Counter(f"{seconds / batch:.2g}" for seconds in times),
        }


def repeated(call: Callable[[], Awaitable[object]]) -> Work:
    async def work(count: int) -> None:
        for _ in range(count):
            await call()

    return work


class Cluster:
    """Members in processes of their own. The leader does the operations."""

    def __init__(self, members: Sequence[Child]) -> None:
        self.ready = "ready"
        self._members = members

    async def measure(self, request: Request) -> Sample:
        """Waits until a member leads."""
        while True:
            times = [CpuTimes({"follower": [member.pid]}) for member in self._members]
            samples = await asyncio.gather(*(ask(member, request) for member in self._members))
            for leader, sample in enumerate(samples):
                if sample:
                    del times[leader]
                    spent = [each.spent().get("follower", 0) for each in times]
                    sample["cpu"] |= {"follower": statistics.mean(spent)} if any(spent) else {}
                    return sample
            await asyncio.sleep(0.1)


async def ask(child: Child, request: Request) -> Sample | None:
    """Lets another process measure. Raises RuntimeError with its reason if that fails."""
    answer = await child.command(json.dumps(request))
    if answer and "error" in answer:
        raise RuntimeError(answer["error"])
    return cast("Sample | None", answer)


class CpuTimes:
    """The processor time that other processes take from now on. Only Linux tells it."""

    def __init__(self, roles: Roles) -> None:
        self._roles = roles if sys.platform == "linux" else {}
        self._before = {role: self._now(role) for role in self._roles}

    def spent(self) -> dict[str, float]:
        """In seconds, by role: the mean of its servers. A process that has ended counts as zero."""
        return {
            role: sum(now - self._before[role][pid] for pid, now in self._now(role).items()) / len(servers)
            for role, servers in self._roles.items()
            if servers
        }

    def _now(self, role: str) -> dict[int, float]:
        times: dict[int, float] = {}
        for server in self._roles[role]:
            for pid in server if isinstance(server, tuple) else (server,):
                with suppress(OSError):
                    times[pid] = time.clock_gettime((~pid << 3) | 2)  # the clock of clock_getcpuclockid(3)
        return times


async def colleague(module: str, role: str, options: Options, **details: Any) -> Child:
    """Starts another process of the same system. `details` are keyword arguments of its function."""
    return await start("-m", "bench.peers", module, role, json.dumps({"options": options, **details}))


def free_ports(count: int) -> list[int]:
    """Ports that are free now, for systems that cannot choose their own."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in sockets]


def find_program(name: str) -> str | None:
    """The path of a program. Debian keeps those of PostgreSQL outside of PATH."""
    folders = [*os.get_exec_path(), *sorted(glob("/usr/lib/postgresql/*/bin"), reverse=True)]
    return shutil.which(name, path=os.pathsep.join(folders))


async def serve(opened: AbstractAsyncContextManager[Measured]) -> None:
    """Measures what standard input says, until it ends or a measurement fails."""
    async with opened as measured:
        print(measured.ready, flush=True)
        while line := await read_line():
            signal.alarm(TIMEOUT_SECONDS)  # also ends a process that hangs in a call
            try:
                answer: object = await measured.measure(json.loads(line))
            except Exception as error:
                print(json.dumps({"error": str(error) or type(error).__name__}), flush=True)
                return
            print(json.dumps(answer), flush=True)
            signal.alarm(0)
