"""Write the fixture of a new format: `python -m tests.compatibility.write KIND`.

The program runs in virtual time, so every time in the data lies at the start of 1970. When a release stores a
new kind of record, write one here and check it in `test_releases.py`, `test_archives.py`,
`test_commands.py`, `test_certificates.py` or `test_markers.py`.
"""

import argparse
import asyncio
import json
import logging
import sys
from contextlib import suppress

import casty.testing
from casty import ApplicationError, DistributedActorSystem, JobContext
from casty.testing import Cluster, run
from tests.compatibility import tickets, write_since_0_5, write_since_0_6, write_since_1_1, write_since_2_0
from tests.compatibility.releases import CURRENT, read_directory, write_zip
from tests.compatibility.shop import BACKUP_TIME, Charge, Get, Print, Ship, cli


async def handle(job: Charge | Ship, ctx: JobContext) -> str:
    if job.label == "backoff":
        raise ConnectionError("the bank is down")
    await asyncio.sleep(1 if job.label == "finished" else 1000)
    return f"by {CURRENT}"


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
    await cluster.restart("n1", write_since_0_5.setup)
    await system.ref("cart/waiting").ask("charge")
    await system.ref("cart/unwanted").ask("charge")


async def write_limited_jobs(system: DistributedActorSystem) -> None:
    """Leave one job running with saved progress, and another waiting for its key."""

    async def print_pages(job: Print, ctx: JobContext) -> str:
        ctx.report_progress(7)
        return await asyncio.Future[str]()

    system.worker(Print, print_pages, stop_timeout=0)
    await system.ref("cart/printing").ask("print first")
    await system.ref("cart/printing").ask("print second")


async def save_directory(node: DistributedActorSystem) -> None:
    """Archive the node's files as a crash would leave them: a snapshot, and the log that follows it."""
    write_zip(CURRENT.directory, read_directory())


async def save_job_ids(system: DistributedActorSystem) -> None:
    actors = ["paused/held", "cart/backoff", "cart/running", "cart/waiting", "cart/unwanted", "cart/overdue"]
    ids = {actor: await system.ref(actor).ask(Get("job_id")) for actor in actors}
    CURRENT.job_ids.write_text(json.dumps(ids, indent=2) + "\n")


async def write_cluster() -> None:
    cluster = Cluster()
    system = await cluster.start(1, write_since_0_5.setup_without_barcode_index)
    await cluster.run_on("n1", lambda node: node.append_command(f"written by {CURRENT}"))
    await system.ref("cart/full").ask("fill")
    await cli(system, "actors", "migrate", "cart")
    await write_since_0_5.write_first_product(system)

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
    await write_since_0_5.write_other_products(system)
    await write_since_2_0.write_rejected_command(cluster)
    await write_since_2_0.write_ledger(system)

    await asyncio.sleep(BACKUP_TIME - 60 - cluster.now.timestamp())
    await write_since_1_1.write_collision_with_sent_class(cluster, system)
    await write_since_1_1.write_job_of_exited_worker(cluster, system)

    await asyncio.sleep(BACKUP_TIME - 40 - cluster.now.timestamp())
    await write_jobs(cluster, system)
    await system.ref("cart/sender").ask("send paused/inbox first")
    await system.ref("cart/sender").ask("send paused/inbox second")
    await system.ref("cart/sender").ask("send cart/dead checkout")
    await write_limited_jobs(system)
    await write_since_0_5.write_long_job_key(system)
    await write_since_0_5.write_host(system)

    await asyncio.sleep(BACKUP_TIME - cluster.now.timestamp())
    await system.ref("cart/timers").ask("schedule")
    await system.ref("cart/cancelled").ask("schedule")
    async with system.lease("printer", duration=30) as lease:
        await system.ref("cart/token").ask(str(lease.token))
        await cluster.run_on("n1", save_directory)
        await cli(system, "backup", "create", str(CURRENT.backup))
    await save_job_ids(system)


def write_data() -> None:
    with casty.testing.expect_failure(Exception, match="cart is empty|gave up"):
        run(write_cluster)


KINDS = {
    "data": (write_data, [CURRENT.backup, CURRENT.directory, CURRENT.job_ids]),
    "archive": (lambda: run(write_since_0_5.write_archive), [CURRENT.archive]),
    "commands": (lambda: write_zip(CURRENT.commands, run(tickets.write_files)), [CURRENT.commands]),
    "owners": (lambda: run(write_since_0_6.write_owners), [CURRENT.owners]),
    "certificates": (write_since_0_6.write_certificates, [CURRENT.certificates]),
    "crashes": (write_since_2_0.write_crashes, [CURRENT.crashes]),
    "met": (lambda: run(write_since_2_0.write_met), [CURRENT.met]),
}
"""For each kind of fixture, the function that writes it, and the files that it consists of."""


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Write the fixture of a new format.", allow_abbrev=False)
    parser.add_argument("kind", choices=KINDS)
    write, files = KINDS[parser.parse_args().kind]
    names = ", ".join(file.name for file in files)
    if any(file.exists() for file in files):
        sys.exit(f"{CURRENT} already has this fixture. If it has not been released, delete {names} and retry.")
    logging.disable()  # The dead letters and failed attempts are intended.
    write()
    print(f"Wrote {names}.")
