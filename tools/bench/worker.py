"""A benchmark worker process, which runs workloads on request and reports their cost.

`python -m bench.peers MODULE ROLE OPTIONS` runs the function ROLE in `bench/peers/MODULE.py`, which must be an
async context manager that yields a `Measurable`. This module uses only the standard library, because each
system runs in its own virtual environment.
"""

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
"""The time limit for one measurement, after which the worker process is killed."""

type Workload = Callable[[int], Awaitable[object]]
"""A function that performs an operation a given number of times, sequentially."""

type Roles = Mapping[str, Sequence[int | tuple[int, ...]]]
"""Process ids by role, such as "leader". A tuple stands for one server made up of several processes."""


class Options(TypedDict):
    """The command-line options that are passed on to worker processes."""

    nodes: int
    command: dict[str, str]
    tls: str
    """The directory with the TLS certificates, or an empty string to disable TLS."""
    uvloop: bool
    clients: int
    """The number of idle clients to connect."""
    scale: float
    """The fraction of a full warehouse that the `tpcc` group loads."""


class Request(TypedDict):
    """A request for a worker to run one workload for a given time."""

    work: str
    batch: int
    """The number of operations between two readings of the clock."""
    in_flight: int
    seconds: float


class Sample(TypedDict):
    """The result of running one workload for one round."""

    count: int
    """The number of operations completed."""
    seconds: float
    median: float
    """The median duration of one operation, in seconds."""
    durations: dict[str, int]
    """A latency histogram: the number of batches by their seconds per operation, to two significant digits."""
    cpu: dict[str, float]
    """The CPU seconds used, by process role. For a role with several servers, this is their mean."""


class Measurable(Protocol):
    """The interface of the objects that the setup functions in `bench.peers` yield."""

    ready: str
    """The line that the process prints when it is ready, such as its address."""

    async def measure(self, request: Request) -> Sample | None:
        """Run the requested workload and return its sample, or None if it needs the leader and this is a
        follower.
        """


@dataclass
class Worker:
    """A set of named workloads that run and are timed in this process."""

    workloads: Mapping[str, Workload] = field(default_factory=dict[str, "Workload"])
    ready: str = "ready"
    others: Roles = field(default_factory=dict[str, "Sequence[int]"])
    """The other processes whose CPU time is included in each sample."""
    role: str = "caller"
    is_leader: Callable[[], bool] = lambda: True

    async def measure(self, request: Request) -> Sample | None:
        if not self.is_leader():
            return None
        work = self.workloads[request["work"]]
        batch = request["batch"]
        times: list[float] = []
        cpu = CpuTimes(self.others)
        own = time.process_time()
        began = time.perf_counter()
        end = began + request["seconds"]

        async def lane() -> None:
            start = time.perf_counter()
            while start < end or not times:  # at least once, even on a slow machine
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


def repeated(call: Callable[[], Awaitable[object]]) -> Workload:
    async def work(count: int) -> None:
        for _ in range(count):
            await call()

    return work


class Cluster:
    """A cluster of worker processes, whose current leader runs the workloads."""

    def __init__(self, members: Sequence[Child]) -> None:
        self.ready = "ready"
        self._members = members

    async def measure(self, request: Request) -> Sample:
        """Send the request to all members until one is the leader. Return its sample, with the followers' CPU
        time.
        """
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


@dataclass
class Dispatcher:
    """Passes each request to the target that runs its workload."""

    targets: Mapping[str, Measurable]
    """The targets, by the name of the workload."""
    ready: str = "ready"

    async def measure(self, request: Request) -> Sample | None:
        return await self.targets[request["work"]].measure(request)


async def ask(child: Child, request: Request) -> Sample | None:
    """Send a measurement request to a worker process and return its sample. Raise RuntimeError if it fails."""
    answer = await child.command(json.dumps(request))
    if answer and "error" in answer:
        raise RuntimeError(answer["error"])
    return cast("Sample | None", answer)


class CpuTimes:
    """A meter for the CPU time that other processes use after its creation. It reports nothing
    except on Linux.
    """

    def __init__(self, roles: Roles) -> None:
        self._roles = roles if sys.platform == "linux" else {}
        self._before = {role: self._now(role) for role in self._roles}

    def spent(self) -> dict[str, float]:
        """Return the mean CPU seconds per server for each role. A process that has exited counts as zero."""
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


async def start_worker(module: str, role: str, options: Options, **details: Any) -> Child:
    """Start another worker process, which calls the function `role` in `module` with `options` and
    `details`.
    """
    return await start("-m", "bench.peers", module, role, json.dumps({"options": options, **details}))


def free_ports(count: int) -> list[int]:
    """Return `count` ports that are currently free, for systems that cannot bind an ephemeral port."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in sockets]


def find_program(name: str) -> str | None:
    """Return the path of an executable, or None. Also search where Debian installs PostgreSQL, outside PATH."""
    folders = [*os.get_exec_path(), *sorted(glob("/usr/lib/postgresql/*/bin"), reverse=True)]
    return shutil.which(name, path=os.pathsep.join(folders))


async def serve(opened: AbstractAsyncContextManager[Measurable]) -> None:
    """Answer each JSON request on standard input with a sample, until the input closes or a
    measurement fails.
    """
    async with opened as measured:
        print(measured.ready, flush=True)
        while line := await read_line():
            signal.alarm(TIMEOUT_SECONDS)  # kills the process even if it is stuck in a blocking call
            try:
                answer: object = await measured.measure(json.loads(line))
            except Exception as error:
                print(json.dumps({"error": str(error) or type(error).__name__}), flush=True)
                return
            print(json.dumps(answer), flush=True)
            signal.alarm(0)
