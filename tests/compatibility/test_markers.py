"""The files in which each release recorded crashes, and the clusters that it had met, keep their meaning."""

import asyncio
from zipfile import ZipFile

import pytest

from casty import ActorFailedError, DistributedActorSystem
from casty.raft_host.members import met_file
from casty.testing import expect_failure
from tests.compatibility import ledger
from tests.compatibility.releases import DATA, Release, releases_with, write_directory
from tests.compatibility.write_since_2_0 import MET

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.parametrize("release", releases_with(".crashes.zip"), ids=str)
async def test_a_message_that_has_crashed_the_release_twice_is_quarantined(release: Release) -> None:
    """[ACTOR-86]"""
    await asyncio.sleep(30)  # The last crash happened 20 seconds after 1970.
    with ZipFile(release.crashes) as files:
        write_directory(DATA, {name: files.read(name) for name in files.namelist()})
    crashes: list[None] = []
    system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=DATA)
    ledger.setup_poison(system, lambda: crashes.append(None))
    with expect_failure(ActorFailedError, match="fragile/one repeatedly crashed the process"):
        async with system:
            await system.wait_ready()
            await asyncio.sleep(5)
    assert not crashes


@pytest.mark.parametrize("release", releases_with(".met.json"), ids=str)
async def test_a_new_member_remembers_the_members_that_the_release_has_met(release: Release) -> None:
    """FORM-16."""
    write_directory(DATA, {"met": release.met.read_bytes()})
    assert met_file.read(DATA, "shop") == MET
    assert not met_file.read(DATA, "another")
