"""The store format of a new cluster, and features that need a format that is not active yet."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from casty import DistributedActorSystem, UnusableStorageError, embedded
from casty.base import platform
from casty.cluster.system import parts_of
from casty.replicated.leader.format_choice import WAIT_SECONDS
from casty.replicated.store.state_machine import Writes
from casty.testing import Cluster
from casty.wire import store_formats
from tests.replicated.inside import followers, host_of, store_of
from tests.replicated.upgrades.test_store_formats import Notes, casty, format_of, setup

ADVICE = "teleporting needs store format 5, which is not active"

NO_MODULES: list[str] = []
"""Hides the classes of other tests. The leader would record their name collisions, as its first write."""


def with_callback(system: DistributedActorSystem) -> None:
    """Declare an actor type beside an apply callback, so that the leader waits for the first write."""
    setup(system)
    system.set_apply_callback(lambda command: None)


def with_feature(system: DistributedActorSystem) -> None:
    setup(system)
    parts_of(system).engine.formats.require("teleporting", 5)


@pytest.fixture
def unaided(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Return a cluster whose `start` leaves the choice of the format to the leader, as in production."""

    async def do_nothing(number: int) -> None:
        pass

    monkeypatch.setattr(cluster, "activate_format", do_nothing)
    # Application errors are found in the whole process, whatever `NO_MODULES` hides.
    monkeypatch.setattr("casty.values.relocation.error_classes", list)
    return cluster


async def formats_of(cluster: Cluster) -> set[int]:
    await asyncio.sleep(2)
    return set(map(format_of, cluster.systems.values()))


@pytest.mark.extended
async def test_a_cluster_with_replicated_actors_activates_as_it_forms(unaided: Cluster) -> None:
    """[ACTOR-106], FORMAT-2: A member that is down at the first write then makes no difference."""
    system = await unaided.start(3, setup)
    await unaided.kill("n3")
    await system.ref("notes/1", Notes).ask("a")
    assert await formats_of(unaided) == {5}


@pytest.mark.extended
async def test_the_activation_is_a_batch_of_its_own_before_the_first_write(unaided: Cluster) -> None:
    """[ACTOR-106], FORMAT-2: An application with an apply callback gets no batch until it writes one."""
    system = await unaided.start(3, with_callback, trusted_modules=NO_MODULES)
    await asyncio.sleep(5)
    store = store_of(unaided.systems["n1"])
    assert store.revision == b""
    batches: list[Writes | None] = []
    store.subscribe(batches.append)
    await system.ref("notes/1", Notes).ask("a")
    assert await formats_of(unaided) == {5}
    assert batches[0] is not None
    assert batches[0].keys == {b"$format": (5).to_bytes(8)}


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_cluster_that_has_appended_a_command_keeps_format_4(
    unaided: Cluster, has_snapshot: bool
) -> None:
    """[ACTOR-106], FORMAT-2: The command counts after a restart too, even if only a snapshot covers it."""

    def with_snapshots(system: DistributedActorSystem) -> None:
        with_callback(system)
        system.set_snapshot_callbacks(lambda: b"state", lambda data: None)

    system = await unaided.start(1, with_snapshots, trusted_modules=NO_MODULES)
    assert await unaided.run_on("n1", lambda member: member.append_command("a"))
    if has_snapshot:
        assert await unaided.run_on("n1", lambda member: member.create_snapshot())
    await unaided.restart("n1")
    await system.ref("notes/1", Notes).ask("a")
    assert await formats_of(unaided) == {4}


@pytest.mark.extended
@pytest.mark.parametrize(("returns", "expected"), [(True, 5), (False, 4)])
async def test_the_first_write_waits_briefly_for_an_absent_member(
    unaided: Cluster, returns: bool, expected: int
) -> None:
    """[ACTOR-106], FORMAT-2: What the member advertised before it disconnected does not count."""
    system = await unaided.start(3, with_callback, trusted_modules=NO_MODULES)
    name, _ = await followers(unaided)
    await unaided.kill(name)
    await asyncio.sleep(2 * WAIT_SECONDS)
    write = asyncio.ensure_future(system.ref("notes/1", Notes).ask("a"))
    await asyncio.sleep(WAIT_SECONDS / 4)
    assert not write.done()
    if not returns:
        await write
    await unaided.restart(name)
    assert await write == "a"
    assert await formats_of(unaided) == {expected}


@pytest.mark.extended
async def test_a_member_of_the_previous_release_prevents_the_activation(
    unaided: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-106], FORMAT-2: Writes do not wait for it, and upgrading it later activates nothing."""

    def supported() -> tuple[int, ...]:
        is_test = platform.current() is test_process
        if not is_test and host_of(unaided, "n3").process is platform.current():
            return (4,)
        return (4, 5)

    test_process = platform.current()
    with monkeypatch.context() as patch:
        patch.setattr(store_formats, "supported", supported)
        system = await unaided.start(3, with_feature)
        await system.transfer_leadership("n1")
        await system.ref("notes/1", Notes).ask("a", timeout=WAIT_SECONDS / 2)
    await unaided.restart("n3")
    await system.transfer_leadership("n2")
    await system.ref("notes/1", Notes).ask("b")
    assert await formats_of(unaided) == {4}


@pytest.mark.extended
async def test_a_test_cluster_has_the_newest_format_whatever_it_runs(cluster: Cluster) -> None:
    """[ACTOR-106]"""
    await cluster.start(3, with_callback)
    assert set(map(format_of, cluster.systems.values())) == {5}


@pytest.mark.extended
async def test_a_feature_is_reported_until_its_format_is_active(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-106] Each member logs the advice once, and not when it replays the log from before activation."""
    system = await cluster.start(3, with_feature, store_format=4)
    assert await system.ref("notes/1", Notes).ask("a") == "a"
    assert await formats_of(cluster) == {4}
    assert (await casty(system, "status")).count(ADVICE) == 1
    await cluster.activate_format(5)
    assert ADVICE not in await casty(system, "status")
    await cluster.restart("n1")
    assert await formats_of(cluster) == {5}
    assert caplog.text.count(ADVICE) == 3


@pytest.mark.extended
async def test_an_embedded_node_starts_with_a_feature_on_a_new_directory(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-106] So does one that first ran without the feature, and only appended commands."""

    def with_both(system: DistributedActorSystem) -> None:
        with_feature(system)
        system.set_apply_callback(lambda command: None)

    async with embedded(tmp_path / "a", with_feature) as system:
        assert format_of(system) == 5
    async with embedded(tmp_path / "b", with_callback) as system:
        assert await system.append_command("a")
    async with embedded(tmp_path / "b", with_both) as system:
        assert format_of(system) == 5
    assert ADVICE not in caplog.text


@pytest.mark.extended
async def test_an_embedded_node_activates_a_format_only_on_request(tmp_path: Path) -> None:
    """[ACTOR-106] A refusal to start changes nothing, and the option never lowers the format."""
    async with embedded(tmp_path, setup, store_format=4):
        pass
    with pytest.raises(UnusableStorageError, match=r"teleporting needs .* pass store_format=5"):
        async with embedded(tmp_path, with_feature):
            pass
    async with embedded(tmp_path, setup) as system:
        await system.ref("notes/1", Notes).ask("a")
        assert format_of(system) == 4
    for number in (5, 4, None):
        async with embedded(tmp_path, with_feature, store_format=number) as system:
            assert format_of(system) == 5
            assert await system.ref("notes/1", Notes).ask("") == "a"
    with pytest.raises(ValueError, match="store_format is 6, but this release supports only formats 4 and 5"):
        async with embedded(tmp_path, setup, store_format=6):
            pass
