"""Measures the cost of basic operations in counts that are the same on every machine.

Each operation runs in virtual time, so the speed and load of the machine do not matter. The expected counts
are in `tests/project/costs.toml`. Regenerate it with `./tools/dev run python -m tests.project.costs`.
"""

import asyncio
import sys
import threading
import tomllib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, Final

import casty
from casty import Actor, ActorSystem, Context, DistributedActorSystem, ReplicatedActor, ReplicatedContext
from casty.base import platform
from casty.testing import Cluster, run
from casty.testing.sim.files import SimulatedDisk
from casty.testing.sim.loop import SimulatedLoop
from casty.testing.sim.process import Process
from casty.testing.sim.threads import SimulatedQueue
from casty.testing.sim.transport import SimulatedTransport
from casty.wire.frames import FrameDecoder

FILE: Final = Path(__file__).with_name("costs.toml")
RENEW: Final = "./tools/dev run python -m tests.project.costs"
LIBRARY: Final = f"{Path(casty.__file__).parent}/"
SIMULATION: Final = f"{LIBRARY}testing/"
TRIES: Final = 33
"""How many times to measure each operation. The count a third of the way up is its cost.

That hides unrelated work, such as a heartbeat. The median would not do: two responses arrive in separate turns
in nearly half of the tries.
"""
QUIET_SECONDS: Final = 0.02
"""The virtual seconds to wait for an operation's effects on other nodes to finish."""

FAST_SYNC: Final = 0.0001, 0.0002
"""The minimum and maximum duration of a simulated sync in seconds, as on a fast disk."""
CALLS_TOLERANCE: Final = 0.2
"""The fraction by which function calls may differ, since refactoring changes them. Other counts are exact."""
COMMAND: Final = {"op": "put", "key": "key-000001", "value": "0123456789abcdef"}

type Operation = Callable[[], Awaitable[object]]
type Counts = dict[str, int]
type Costs = dict[str, dict[str, Counts]]
"""The counts for each operation and node."""

MEANING: Final = {
    "calls": "calls of the library's functions",
    "turns": "turns of the event loop",
    "threads": "times that one thread gives work to another",
    "sends": "system calls that send",
    "receives": "system calls that receive",
    "messages": "messages sent",
    "writes": "writes to files",
    "syncs": "syncs of files",
}
HEADER: Final = f"""\
What one operation costs on each node. test_costs.py fails if a count differs (calls: by more than 20 %).
To renew the file, run: {RENEW}

{"\n".join(f"{name + ':':<10}{meaning}" for name, meaning in MEANING.items())}
"""
SIMULATED: Final = {
    SimulatedLoop._run_what_is_ready.__code__: "turns",
    SimulatedLoop.call_soon_threadsafe.__code__: "threads",
    SimulatedQueue.put.__code__: "threads",
    SimulatedTransport.write.__code__: "sends",
    SimulatedTransport._hand_over.__code__: "receives",
    SimulatedDisk.write.__code__: "writes",
    SimulatedDisk._sync.__code__: "syncs",
}
"""The simulator functions that stand for expensive real operations, and the count that each increments."""


class Meter:
    """A profiler that counts function calls and simulated system calls on each node."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()
        """The counts, keyed by node address and count name."""

    @contextmanager
    def running(self) -> Iterator[None]:
        before = sys.getprofile()
        threading.setprofile_all_threads(self._on_event)
        try:
            yield
        finally:
            threading.setprofile_all_threads(before)

    def _on_event(self, frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        if event != "call" or not code.co_filename.startswith(LIBRARY) or code.co_name == "<genexpr>":
            return  # each item of a generator expression would count as a call
        what = SIMULATED.get(code) if code.co_filename.startswith(SIMULATION) else "calls"
        if what == "turns":
            self.counts[frame.f_locals["self"]._interface.host, what] += 1
            return
        process = platform.current()
        if what and isinstance(process, Process):
            self.counts[process.host.address, what] += 1
            if what == "sends":
                self.counts[process.host.address, "messages"] += _frames(frame.f_locals["data"])


def _frames(data: Any) -> int:
    """Return the number of complete frames in `data`."""
    decoder = FrameDecoder()
    decoder.receive_data(data)
    return sum(1 for _ in iter(decoder.next_frame, None))


async def costs_of(operation: Operation, nodes: dict[str, str]) -> dict[str, Counts]:
    """Return an operation's counts on each node, minus the idle overhead. `nodes` maps addresses to names."""
    found = await _counts(operation)
    idle = await _counts(_nothing)
    costs: dict[str, Counts] = {}
    for address, name in nodes.items():
        counts = {what: found[address, what] - idle[address, what] for what in MEANING}
        costs[name] = {what: count for what, count in counts.items() if count}
    return costs


async def _counts(operation: Operation) -> Counter[tuple[str, str]]:
    tries: list[Counter[tuple[str, str]]] = []
    for _ in range(TRIES):
        await asyncio.sleep(QUIET_SECONDS)
        meter = Meter()
        with meter.running():
            await operation()
            await asyncio.sleep(QUIET_SECONDS)
        tries.append(meter.counts)
    keys = set().union(*tries)
    return Counter({key: sorted(each[key] for each in tries)[TRIES // 3] for key in keys})


async def _nothing() -> None:
    pass


class Adder(Actor[int]):
    """An actor that counts its messages, and replies with the count when it receives a negative number."""

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        if msg < 0:
            ctx.reply(self.count)
        else:
            self.count += 1


async def _actors() -> Costs:
    """Measure sending, asking and spawning in a local actor system."""
    async with ActorSystem() as system:
        counter = await system.spawn(Adder)
        here = {_address(): "caller"}
        return {
            "local-send": await costs_of(lambda: counter.send(1), here),
            "local-ask": await costs_of(lambda: counter.ask(-1), here),
            "spawn": await costs_of(lambda: system.spawn(Adder), here),
        }


class Sum(ReplicatedActor[int]):
    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.count += msg


async def _client() -> Costs:
    """Measure a client's asks to a replicated actor: a single one, and 64 at once."""
    cluster = Cluster()
    await cluster.start(3, lambda system: system.replicate("sum", Sum))
    computers = cluster.computers
    leader = await cluster.leader()
    for host in computers.hosts:
        host.disk.sync_seconds = FAST_SYNC
    nodes = {_address(): "client", computers.hosts[computers.names.index(leader)].address: "leader"}
    async with cluster.connect() as client:
        ref = client.ref("sum", Sum)
        costs = {"client-ask": await costs_of(lambda: ref.ask(1), nodes)}
        return costs | {
            "client-64-at-once": await costs_of(lambda: asyncio.gather(*map(ref.ask, range(64))), nodes)
        }


async def _cluster() -> Costs:
    """Measure a remote ask, a log append and a replicated ask in a cluster of three nodes."""

    async def prepare(system: DistributedActorSystem) -> None:
        system.set_apply_callback(lambda command: None)
        system.replicate("sum", Sum)
        await system.spawn(Adder, name=f"counter-{system.node_id}")

    cluster = Cluster()
    here = await cluster.start(3, prepare)
    leader = await cluster.leader()
    computers = cluster.computers
    for host in computers.hosts:
        host.disk.sync_seconds = FAST_SYNC
    addresses = {name: host.address for name, host in zip(computers.names, computers.hosts, strict=True)}
    counter = await here.lookup(f"counter-{leader}", Adder)
    asked = await costs_of(lambda: counter.ask(-1), {_address(): "caller", addresses[leader]: "server"})

    async def on_leader(system: DistributedActorSystem) -> Costs:
        follower = next(name for name in addresses if name != leader)
        members = {addresses[leader]: "leader", addresses[follower]: "follower"}
        total = system.ref("sum", Sum)
        await total.ask(1)  # This opens the session.
        return {
            "append": await costs_of(lambda: system.append_command(COMMAND), members),
            "replicated-ask": await costs_of(lambda: total.ask(1), members),
        }

    return {"remote-ask": asked} | await cluster.run_on(leader, on_leader)


def _address() -> str:
    """Return the address of the simulated computer that is running the caller."""
    process = platform.current()
    assert isinstance(process, Process)
    return process.host.address


def measure() -> Costs:
    """Measure every operation with the current code."""
    return run(_actors) | run(_cluster) | run(_client)


def allowed() -> Costs:
    """Return the expected counts from `costs.toml`."""
    return tomllib.loads(FILE.read_text(encoding="utf-8"))


def differences(found: Costs, expected: Costs) -> list[str]:
    """Return a message for each count that differs from the expected one by more than its tolerance."""
    sentences: list[str] = []
    for operation in found | expected:
        for node in found.get(operation, {}) | expected.get(operation, {}):
            counts, limits = (costs.get(operation, {}).get(node, {}) for costs in (found, expected))
            for what, meaning in MEANING.items():
                count = counts.get(what, 0)
                limit = limits.get(what, 0)
                if abs(count - limit) > (limit * CALLS_TOLERANCE if what == "calls" else 0):
                    sentences.append(f"{operation}, {node}: {count} {meaning}; {FILE.name} expects {limit}")
    return sentences


def text_of(costs: Costs) -> str:
    """Format the counts as the content of `costs.toml`."""
    lines = [f"# {line}".rstrip() for line in HEADER.splitlines()]
    for operation, nodes in costs.items():
        lines += ["", f"[{operation}]"]
        for node, counts in nodes.items():
            lines.append(f"{node} = {{ {', '.join(f'{what} = {count}' for what, count in counts.items())} }}")
    return "\n".join(lines) + "\n"


def main() -> None:
    """Regenerate `costs.toml`, and print the counts that changed."""
    found = measure()
    for sentence in differences(found, allowed() if FILE.exists() else {}):
        print(sentence)
    FILE.write_text(text_of(found), encoding="utf-8")


if __name__ == "__main__":
    main()
