"""Functions with which `write.py` saves sample data for the features of 0.6, for later releases to read."""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from casty.archive import chains
from casty.archive.records import OwnerRecords
from casty.archive.timelines import OwnerId, RestorePoint
from casty.base import platform
from casty.cli.main import main
from casty.raft.types import Index
from casty.testing import Cluster
from tests.archive.faulty_bucket import FaultyBucket
from tests.compatibility import shop
from tests.compatibility.releases import CURRENT, write_zip

OTHER_CLUSTER = OwnerId("ab" * 16)
"""The cluster that owns the archive between its two take-overs. It never uploads a backup."""


async def write_owners() -> None:
    """Write this release's fixture of an archive that changes owners.

    The first owner's clock jumps, another cluster takes the archive over, and the first owner takes it back.
    """
    bucket = FaultyBucket()
    records = OwnerRecords(bucket)
    cluster = Cluster()
    with patch.object(platform.Platform, "open_bucket", staticmethod(lambda url: bucket)):
        system = await cluster.start(1, shop.setup, archive="s3://backups/shop")

        async def write_and_wait() -> None:
            await system.ref("cart/counted").ask("add")
            await asyncio.sleep(15)

        await write_and_wait()
        machine = cluster.computers.hosts[0]
        machine.wall_clock_offset += 600
        await write_and_wait()
        machine.wall_clock_offset -= 600
        await asyncio.sleep(480)
        await write_and_wait()
        await write_and_wait()

        listing = records.list_archive()
        [chain] = listing.chains
        [storage_id] = [name for name in bucket.names("directories-0000000000") if "." not in name]
        directory_id = bytes(chains.read_object(bucket, f"directories-0000000000/{storage_id}", 4096)).decode()
        timeline = records.take_over(listing.current, OTHER_CLUSTER, RestorePoint(chain.name, Index(3)))
        records.mark_conflict(timeline, OTHER_CLUSTER)
        await write_and_wait()  # The replaced owner records that it is still running.
        records.take_over(timeline, OwnerId(chain.cluster, storage_id, directory_id))
        await asyncio.sleep(15)
        await write_and_wait()
    write_zip(CURRENT.owners, bucket.objects)


def write_certificates() -> None:
    """Save sample certificates from this release: one with limited access, a revoked one, and the CA file.

    The private keys are left out.
    """
    commands = [
        ["issue", "--worker", "mailer", "--only", "cart", "job:Charge"],
        ["issue", "--client", "stolen"],
        ["revoke", "stolen"],
    ]
    with TemporaryDirectory() as directory:
        for verb, *options in commands:
            status = main(["certificates", verb, directory, *options])
            assert status == 0, f"`casty certificates {verb}` failed with the options {options}"
        files = {name: Path(directory, name).read_bytes() for name in ("ca.pem", "mailer.pem", "stolen.pem")}
    write_zip(CURRENT.certificates, files)
