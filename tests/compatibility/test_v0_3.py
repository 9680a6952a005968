"""Records that Casty 0.3 stored differently work with the features that were added since."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from itertools import pairwise
from typing import Any

import pytest

import casty
from casty.raft.types import HardState, Term, Write
from casty.raft_host.apply.snapshot_format import read_chunks, read_contents
from casty.replicated.store.keys import CHANGES, TOMBSTONES
from casty.replicated.store.state_machine import Store
from casty.storage import snapshots
from casty.storage.files import FileStorage
from casty.storage.record_codec import FORMAT, unpack_segment_header
from casty.storage.records import scan_one
from casty.testing import check_backup
from tests.compatibility.releases import DATA, Release, read_directory
from tests.compatibility.shop import BACKUP_TIME, Cart, Charge, cli, setup
from tests.compatibility.test_releases import Saved, events, read_feed
from tests.replicated.inside import store_of

V0_3 = Release(0, 3)
BACKUP = V0_3.backup

CHARGE_IDS = json.loads(V0_3.job_ids.read_text())
"""The ids that 0.3 gave to the open jobs, by actor."""
del CHARGE_IDS["cart/overdue"]


def test_the_backup_has_every_key_prefix_of_0_3() -> None:
    snapshot, _ = snapshots.read_file(BACKUP)
    read = snapshots.data_reader(BACKUP)
    store = Store()
    store.load(read_chunks(read, *read_contents(read, snapshot.size).store))()
    assert {chr(key[0]) for key, _ in store.data.items(b"", b"\xff")} == set("artidoxjyfclespkuvnmw")


def test_check_backup_names_numbers_that_now_need_migrate(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-95]: 0.3 stored an `int` in a `float` attribute without any type metadata."""
    original_init = Cart.__init__

    def init(self: Any) -> None:
        original_init(self)
        self.count = 0.0

    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        return stored | {"count": float(stored["count"])}

    monkeypatch.setattr(Cart, "__init__", init)
    with pytest.raises(AssertionError, match=r"cart/\w+ .*'count'.*type int; expected float.*`migrate"):
        check_backup(BACKUP, setup)
    monkeypatch.setattr(Cart, "migrate", staticmethod(migrate), raising=False)
    assert all(check_backup(BACKUP, setup).values())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("downtime", "retried_later"), [(1, {"cart/running", "cart/backoff"}), (1000, {"cart/running"})]
)
async def test_open_jobs_keep_their_ids_and_obey_new_limits(
    virtual_time: None, monkeypatch: pytest.MonkeyPatch, downtime: float, retried_later: set[str]
) -> None:
    """[ACTOR-82] [ACTOR-100] [ACTOR-101]: each old job shares its key with a new one."""
    monkeypatch.setattr(Charge, "concurrency_per_key", 1)
    monkeypatch.setattr(Charge, "rate_limit", 0.5)
    duration = 90
    starts: dict[str, list[float]] = {actor: [] for actor in CHARGE_IDS}

    async def charge(job: Charge, ctx: casty.JobContext) -> str:
        starts[ctx.actor].append(asyncio.get_running_loop().time())
        await asyncio.sleep(duration)
        return "old" if ctx.id == CHARGE_IDS[ctx.actor] else "new"

    async with Saved(V0_3, "backup").start(after=downtime) as system:
        for actor in CHARGE_IDS:
            await system.ref(actor).ask("charge")
        await cli(system, "actors", "resume")
        await cli(system, "actors", "resume", "paused")
        system.worker(Charge, charge, concurrency=10)
        await asyncio.sleep(400)
        for actor in CHARGE_IDS.keys() - retried_later:
            assert await events(system, actor) == ["done: old", "done: new"]
        # These started without a limit, so they hold no slot, and their retries go to the back of their keys.
        for actor in retried_later:
            assert await events(system, actor) == ["done: new", "done: old"]
    for first, second in starts.values():
        assert second - first >= duration
    for earlier, later in pairwise(sorted(time for times in starts.values() for time in times)):
        assert later - earlier > 1.9


async def test_old_tombstones_expire_without_disturbing_a_new_one(virtual_time: None) -> None:
    """CHANGES-1: the six tombstones written by 0.3 have no pointers."""
    async with Saved(V0_3, "backup").start(after=7 * 86_400 - BACKUP_TIME - 10) as system:
        store = store_of(system)
        _, cursor = await read_feed(system, None)
        await system.ref("feed/back").ask("stop")
        assert store.data.count(CHANGES) == 8
        await asyncio.sleep(30)
        assert store.data.count(CHANGES) == 2
        assert store.data.count(TOMBSTONES) == 1
        seen, _ = await read_feed(system, cursor)
        assert seen == [("back", casty.Deleted)]


def segment_formats() -> list[int]:
    segments = [data for name, data in sorted(read_directory().items()) if name.endswith((".log", ".open"))]
    return [unpack_segment_header(scan_one(data)[0].payload).format for data in segments]


async def test_new_records_go_to_a_segment_of_the_current_format(virtual_time: None) -> None:
    V0_3.unpack_directory()
    before = segment_formats()
    assert set(before) == {5}
    for _ in range(2):
        with closing(FileStorage.open(DATA, None)) as storage:
            found = storage.load()
            storage.write([Write(1, HardState(Term(found.hard_state.term + 1)))])
        assert segment_formats() == [*before, FORMAT]
