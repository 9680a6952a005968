"""The program that wrote `v0_3.backup`. Never regenerate that file with a later release.

Copy this directory into a checkout of 0.3.0 (commit 69fc8431), and run there:

    python -m tests.compatibility.write_v0_3 tests/compatibility/v0_3.backup

It runs in virtual time, so every time in the backup lies at the start of 1970.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress

from casty import ApplicationError, DistributedActorSystem, JobContext
from casty.testing import Cluster, run
from tests.compatibility.shop import BACKUP_TIME, Charge, Ship, cli, setup


async def handle(job: Charge | Ship, ctx: JobContext) -> str:
    if job.label == "backoff":
        raise ConnectionError("the bank is down")
    await asyncio.sleep(1 if job.label == "finished" else 1000)
    return "by 0.3"


async def start_workers(system: DistributedActorSystem) -> None:
    system.worker(Charge, handle)
    system.worker(Ship, handle)


async def write_jobs(cluster: Cluster, system: DistributedActorSystem) -> None:
    await cluster.run_on("n1", start_workers)
    await system.ref("paused/finished").ask("charge")
    await asyncio.sleep(0.5)
    await cli(system, "actors", "pause", "paused")
    await system.ref("paused/held").ask("charge")
    await asyncio.sleep(2)
    await system.ref("cart/backoff").ask("charge")
    await system.ref("cart/running").ask("charge")
    await system.ref("cart/overdue").ask("ship")
    await asyncio.sleep(0.5)

    # The workers die without reporting, and the restarted node has none.
    await cluster.kill("n1")
    await cluster.restart("n1")
    await system.ref("cart/waiting").ask("charge")
    await system.ref("cart/unwanted").ask("charge")


async def main() -> None:
    cluster = Cluster()
    system = await cluster.start(1, setup)
    await cluster.run_on("n1", lambda node: node.append_command("written by 0.3"))
    await system.ref("cart/full").ask("fill")
    await cli(system, "actors", "migrate", "cart")

    # An erasure removes replies and tombstones, so it has to precede the ones that should stay.
    await system.ref("cart/keys").ask("add", idempotency_key="erased")
    await cli(system, "erase")
    await system.ref("cart/keys").ask("add", idempotency_key="accepted")
    with suppress(ApplicationError):
        await system.ref("cart/empty").ask("checkout", idempotency_key="rejected")
    for key in ("gone", "back") * 3:
        await system.ref(f"feed/{key}").ask("add")
        await system.ref(f"feed/{key}").ask("stop")
    for key in ("kept", "kept", "back"):
        await system.ref(f"feed/{key}").ask("add")

    await asyncio.sleep(BACKUP_TIME - 40 - cluster.now.timestamp())
    await write_jobs(cluster, system)
    await system.ref("cart/sender").ask("send paused/inbox first")
    await system.ref("cart/sender").ask("send paused/inbox second")
    await system.ref("cart/sender").ask("send cart/dead checkout")

    await asyncio.sleep(BACKUP_TIME - cluster.now.timestamp())
    await system.ref("cart/timers").ask("schedule")
    await system.ref("cart/cancelled").ask("schedule")
    async with system.lease("printer", duration=30) as lease:
        await system.ref("cart/token").ask(str(lease.token))
        print(await cli(system, "backup", sys.argv[1]))


if __name__ == "__main__":
    run(main)
