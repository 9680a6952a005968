"""Functions with which `write.py` saves sample data for the features of 0.5, for later releases to read."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

from casty import DistributedActorSystem, JobContext
from casty.archive import chains, decisions
from casty.base import platform
from tests.archive.faulty_bucket import FaultyBucket
from tests.compatibility import catalog, ledger, shop
from tests.compatibility.catalog import LONG_KEY, VALUES, Describe, Publish, Till
from tests.compatibility.releases import CURRENT, DATA, write_zip


def setup(system: DistributedActorSystem) -> None:
    shop.setup(system)
    catalog.setup(system)
    ledger.setup(system)


def setup_without_barcode_index(system: DistributedActorSystem) -> None:
    shop.setup(system)
    catalog.setup(system, catalog.SharedBarcodeProduct)
    ledger.setup(system)


async def write_first_product(system: DistributedActorSystem) -> None:
    """Store one product with values of every indexable type. `write.py` calls this before taking a snapshot."""
    await system.ref("product/a").ask(Describe("apple", 1, VALUES))


async def write_other_products(system: DistributedActorSystem) -> None:
    """Store three more products. `write.py` calls this after its snapshot, so they are only in the log.

    One repeats a barcode, so the later build of the unique index `by_barcode` gets stuck there.
    """
    await system.ref("product/b").ask(Describe("bread", 2, VALUES))
    await system.ref("product/c").ask(Describe("cheese", 1))
    await system.ref("product/d").ask(Describe("dates", 4))


async def write_long_job_key(system: DistributedActorSystem) -> None:
    """Enqueue two jobs with the same very long concurrency key. One runs forever, and the other waits."""

    async def publish(job: Publish, ctx: JobContext) -> None:
        await asyncio.Future[None]()

    system.worker(Publish, publish, stop_timeout=0)
    await system.ref("product/a").ask(Publish("first", LONG_KEY))
    await system.ref("product/a").ask(Publish("second", LONG_KEY))


async def write_host(system: DistributedActorSystem) -> None:
    """Run the distributed actor `till` on `system`, and save its fencing token in `cart/shard-token`."""
    system.distribute("till", Till, duration=30)
    token = await system.ref("till/1", Till).ask("token")
    await system.ref("cart/shard-token").ask(str(token))


async def write_archive() -> None:
    """Write this release's archive fixture, which has two backups, each followed by its log.

    `test_archives.py` lists what the archive holds at each time.
    """
    loop = asyncio.get_running_loop()
    started = loop.time()

    async def sleep_until(second: int) -> None:
        await asyncio.sleep(started + second - loop.time())

    bucket = FaultyBucket()
    with (
        patch.object(platform.Platform, "open_bucket", staticmethod(lambda url: bucket)),
        patch.object(decisions, "CHAIN_MS", 60_000),
        patch.object(chains, "BACKUP_PIECE_BYTES", 600),  # Only the second backup is larger.
    ):
        async with archiving_node(DATA) as system:
            await system.append_command("first")
            await sleep_until(15)
            await system.ref("cart/counted").ask("add")
            await sleep_until(25)
            await system.ref("product/a").ask(Describe("apple", 1, VALUES))
            await sleep_until(35)
            await system.ref("cart/counted").ask("add")
            await sleep_until(45)
            await system.ref("cart/counted").ask("add")
            await sleep_until(75)
            await system.ref("cart/counted").ask("add")
            await sleep_until(95)
            await system.ref("product/a").ask(Describe("apricot", 1))
            await system.append_command("second")
            await system.ref("cart/counted").ask("add")
    write_zip(CURRENT.archive, bucket.objects)


@asynccontextmanager
async def archiving_node(directory: Path) -> AsyncGenerator[DistributedActorSystem]:
    """Run the only member of a cluster that has an archive."""
    system = DistributedActorSystem(
        "127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=directory, archive="s3://backups/shop"
    )
    setup(system)
    async with system:
        await system.wait_ready()
        yield system
