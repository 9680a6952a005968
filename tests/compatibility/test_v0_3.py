"""Records that Casty 0.3 stored differently work with the features that were added since."""

import asyncio
import json
from contextlib import closing
from decimal import Decimal
from itertools import pairwise

import pytest

import casty
from casty.raft.types import HardState, Term, Write
from casty.raft_host.apply.snapshot_format import read_chunks, read_contents
from casty.replicated.store.keys import CHANGES, TOMBSTONES
from casty.replicated.store.state_machine import Store
from casty.storage import snapshots
from casty.storage.files import FileStorage
from casty.storage.formats import BASE_FORMAT
from casty.storage.record_codec import unpack_segment_header
from casty.storage.records import scan_one
from casty.testing import check_backup, run
from tests.compatibility.releases import DATA, Release, read_directory
from tests.compatibility.shop import BACKUP_TIME, Cart, Charge, Get, cli, setup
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


def begin_count_as(monkeypatch, initial):
    """Change the initial value of `Cart.count`. The fixtures hold an `int` in that attribute."""
    original_init = Cart.__init__

    def init(self):
        original_init(self)
        self.count = initial

    monkeypatch.setattr(Cart, "__init__", init)


@pytest.mark.parametrize("initial", [0.0, Decimal(0), 0j, False], ids=repr)
def test_check_backup_accepts_a_number_of_another_type(monkeypatch, initial):
    """[ACTOR-95] 0.3 stored these bytes whichever type of number the attribute began with."""
    begin_count_as(monkeypatch, initial)
    assert all(check_backup(BACKUP, setup).values())


@pytest.mark.parametrize(("release", "initial"), [(V0_3, ""), (Release(0, 4), 0.0)], ids=str)
def test_a_change_of_type_that_the_data_shows_needs_migrate(monkeypatch, release, initial):
    """[ACTOR-95]"""
    begin_count_as(monkeypatch, initial)
    with pytest.raises(AssertionError, match=r"cart/\w+ .*'count'.*type int; expected .*`migrate"):
        check_backup(release.backup, setup)


@pytest.mark.extended
@pytest.mark.parametrize("form", ["backup", "directory"])
async def test_a_number_keeps_its_value_after_the_store_format_changes(virtual_time, monkeypatch, form):
    """[ACTOR-95]"""
    begin_count_as(monkeypatch, 0.0)
    async with Saved(V0_3, form).start() as system:
        assert repr(await system.ref("cart/keys").ask(Get("count"))) == "2"
        assert repr(await system.ref("cart/new").ask("add")) == "1.0"  # This activates the newest format.
        assert repr(await system.ref("cart/keys").ask("add")) == "3"
        assert repr(await system.ref("cart/keys").ask("add")) == "4"


@pytest.mark.parametrize(
    ("migrate", "expected"),
    [(lambda stored: stored | {"count": stored["count"] / 100}, 0.02), (lambda stored: stored, 2)],
    ids=["converts", "leaves"],
)
async def test_migrate_sees_a_number_of_another_type(virtual_time, monkeypatch, migrate, expected):
    """[ACTOR-95]"""
    begin_count_as(monkeypatch, 0.0)
    monkeypatch.setattr(Cart, "migrate", staticmethod(migrate), raising=False)
    async with Saved(V0_3, "backup").start() as system:
        assert await system.ref("cart/keys").ask(Get("count")) == expected


class Total(casty.ReplicatedActor[int]):
    """A class with only scalars, whose records have no metadata in any release."""

    def __init__(self, initial):
        self.total = initial

    async def receive(self, msg, ctx):
        self.total += msg


@pytest.mark.extended
def test_a_number_stored_after_the_upgrade_needs_migrate(tmp_path):
    """[ACTOR-95] Cents must not turn into euros just because the cluster once ran 0.3."""

    def declare(system, initial):
        setup(system)
        system.replicate("total", Total, initial=initial)

    async def write():
        await asyncio.sleep(BACKUP_TIME)
        V0_3.unpack_directory()
        system = casty.DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=DATA)
        declare(system, 0)
        async with system:
            await system.ref("total/ann").ask(1250)
            await cli(system, "backup", "create", str(tmp_path / "backup"))

    run(write)
    with pytest.raises(AssertionError, match=r"total/ann .*type int; expected Decimal"):
        check_backup(tmp_path / "backup", lambda system: declare(system, Decimal(0)))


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
        assert segment_formats() == [*before, BASE_FORMAT]
