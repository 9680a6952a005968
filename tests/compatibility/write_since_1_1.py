"""Functions with which `write.py` saves the kinds of record that 1.1 added, for later releases to read."""

import asyncio
import sys
from dataclasses import make_dataclass
from types import ModuleType

from casty import DistributedActorSystem
from casty.base import platform
from casty.client.client import parts_of
from casty.testing import Cluster, Probe
from tests.compatibility.shop import Charge


async def write_job_of_exited_worker(cluster: Cluster, system: DistributedActorSystem) -> None:
    """Cancel a job whose thread was still running when its worker exited, so that `Failed` has to wait."""
    await system.ref("cart/exited").ask("charge")
    async with cluster.connect() as client:
        parts_of(client).workers.is_process_exiting = True
        client.worker(Charge, lambda job, ctx: str(platform.current().event().wait(10)), stop_timeout=0)
        await asyncio.sleep(1)
    await system.ref("cart/exited").ask("cancel")


async def write_collision_with_sent_class(cluster: Cluster, system: DistributedActorSystem) -> None:
    """Have the leader send `billing.Size`, which actors cannot store, and which shares a name with theirs."""
    size = make_dataclass("Size", [], module="billing")
    sys.modules["billing"] = ModuleType("billing")
    vars(sys.modules["billing"])["Size"] = size

    async def send(leader: DistributedActorSystem) -> None:
        probe = await leader.lookup("billing", Probe[object])
        await probe.send(size())

    await system.spawn(Probe[object], name="billing")
    await cluster.run_on("n1", send)
