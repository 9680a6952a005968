"""The internals of `casty.cluster`, for tests that cannot use public names."""

import asyncio

from casty import DistributedActorSystem
from casty.base import platform
from casty.cluster.parts import Parts
from casty.cluster.system import parts_of
from casty.testing.sim.loop import SimulatedLoop
from casty.testing.sim.process import Process


def node_parts(system: DistributedActorSystem) -> Parts:
    return parts_of(system)


def stall_disk(seconds: float) -> None:
    """Make the simulated disk of the caller's host complete no operation for `seconds`."""
    process = platform.current()
    assert isinstance(process, Process)
    process.host.disk.stalled_until = process.host.clock.now + seconds


def simulate_work(seconds: float) -> None:
    """Advance virtual time without yielding to the event loop, as code that keeps the CPU busy would."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SimulatedLoop)
    loop.work(seconds)
