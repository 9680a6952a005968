"""Members write file format 8 from the first `execute` or version on, and format 7 until then (STORE-35)."""

import asyncio
import gzip

import pytest

from casty.base import platform
from casty.monitoring.survey import ask_member
from casty.testing import Cluster
from tests.archive.faulty_bucket import FaultyBucket
from tests.cluster.inside import node_parts
from tests.compatibility import shop
from tests.compatibility.releases import read_directory
from tests.compatibility.tickets import Queue, Take
from tests.raft_host.inside import raft_host_of
from tests.storage.directories import file_format_of, header_formats

pytestmark = pytest.mark.extended


def setup(system, version=0):
    system.replicate("cart", shop.Cart)
    Queue().setup(system, version)


async def files_of(cluster: Cluster, node: str) -> dict[str, bytes]:
    async def read(system):
        return read_directory(raft_host_of(system).node.options.directory)

    return await cluster.run_on(node, read)


async def formats_of(cluster: Cluster) -> list[int]:
    await asyncio.sleep(1)
    return [file_format_of(await files_of(cluster, node)) for node in cluster.systems]


async def append(cluster: Cluster, name: str) -> None:
    assert await cluster.run_on(await cluster.leader(), lambda system: system.append_command(Take(name)))


async def test_everything_has_the_formats_of_2_0_until_the_first_execute(cluster, tmp_path, monkeypatch):
    bucket = FaultyBucket()
    monkeypatch.setattr(platform.Platform, "open_bucket", staticmethod(lambda url: bucket))

    def archive_formats():
        heads = (gzip.decompress(data)[:12] for name, data in bucket.objects.items() if "/log-" in name)
        return {int.from_bytes(head.removeprefix(b"castyarc")) for head in heads}

    async def backup_format():
        await shop.cli(system, "backup", "create", str(tmp_path / "backup"))
        return header_formats({"backup.snap": (tmp_path / "backup").read_bytes()})["backup.snap"]

    system = await cluster.start(3, setup, archive="s3://backups/tickets")
    await asyncio.sleep(5)
    await append(cluster, "ann")
    await system.ref("cart/a").ask("add")
    await asyncio.sleep(15)
    assert (await backup_format(), archive_formats()) == (7, {2})
    for node in cluster.systems:
        await cluster.run_on(node, lambda member: member.create_snapshot())
        assert set(header_formats(await files_of(cluster, node)).values()) == {7}

    await system.execute(Take("bob"))
    assert await formats_of(cluster) == [8, 8, 8]
    await asyncio.sleep(15)
    assert (await backup_format(), archive_formats()) == (8, {2, 3})


async def test_a_version_needs_format_8_from_the_first_command(cluster):
    await cluster.start(3, lambda system: setup(system, version=1))
    assert await formats_of(cluster) == [7, 7, 7]
    await append(cluster, "ann")
    assert await formats_of(cluster) == [8, 8, 8]


async def test_a_member_that_gets_the_sessions_in_a_snapshot_has_format_8_and_the_keys(cluster):
    system = await cluster.start(1, setup, kept_entries=0)
    first = await system.execute(Take("ann"), idempotency_key="ann")
    await cluster.run_on("n1", lambda member: member.create_snapshot())
    new = await cluster.add_member()
    files = await files_of(cluster, new)
    assert not any(b"\xc1\xc0\xc1" in data for name, data in files.items() if name.endswith((".log", ".open")))
    assert file_format_of(files) == 8
    assert [number for name, number in header_formats(files).items() if name.endswith(".snap")] == [8]

    await shop.cli(system, "members", "remove", "n1")
    assert await cluster.run_on(new, lambda member: member.execute(Take("ann"), idempotency_key="ann")) == first


async def test_the_backup_command_of_2_0_is_refused_once_it_would_mislabel_the_file(cluster):
    request = {"op": "snapshot", "file_format": 7, "backup": None, "offset": 0}
    system = await cluster.start(1, setup)
    await append(cluster, "ann")
    assert (await ask_member(node_parts(system), "n1", request, 5))["reason"] == ""
    await system.execute(Take("bob"))
    answer = await ask_member(node_parts(system), "n1", request, 5)
    assert answer["reason"] == "the backup needs file format 8; use the members' version of `casty`"
    assert not raft_host_of(cluster.systems["n1"]).snapshots.backups
