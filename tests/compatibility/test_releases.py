"""Every kind of record in the backup and the data directory of each format still works."""

import asyncio
import json
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple
from zipfile import ZipFile

import pytest

import casty
from casty import DistributedActorSystem
from casty.base._protocol import EXT_TABLE
from casty.cli.admin.restore import log_of_restore
from casty.cli.main import main
from casty.cluster.backup_file import open_backup
from casty.cluster.system import parts_of
from casty.raft.types import NodeId
from casty.raft_host.disk.restore import begin_new_cluster
from casty.replicated.indexes.status import describe_indexes
from casty.replicated.leader.stored_collisions import actor_groups, member_groups
from casty.replicated.store.keys import SESSIONS
from casty.storage import snapshots
from casty.storage.formats import FORMAT
from casty.testing import check_backup
from casty.wire import store_formats
from tests.compatibility import catalog, ledger
from tests.compatibility.catalog import (
    LONG_KEY,
    VALUES,
    Describe,
    Find,
    Product,
    Publish,
    SharedBarcodeProduct,
    Till,
)
from tests.compatibility.releases import CURRENT, DATA, RELEASES, Release, releases_with
from tests.compatibility.shop import (
    BACKUP_TIME,
    REJECTED_COMMAND,
    TEA,
    Charge,
    Get,
    Print,
    Ship,
    Size,
    cli,
    setup,
)
from tests.replicated.inside import store_of
from tests.sharding.inside import host_leases_of, tables_of
from tests.storage.directories import file_format_of


def declare(release: Release, system: DistributedActorSystem, product: type[Product] = Product) -> list[str]:
    """Declare the application that `release` ran, and return the apply callback's state."""
    if release >= Release(0, 5):
        catalog.setup(system, product)
    if release >= Release(2, 0):
        ledger.setup(system)
    return setup(system)


class Saved(NamedTuple):
    """The data that a release wrote, in one of its two forms."""

    release: Release
    form: Literal["backup", "directory"]

    def __str__(self) -> str:
        return f"{self.release}-{self.form}"

    @asynccontextmanager
    async def start(
        self, after: float = 1, product: type[Product] = Product
    ) -> AsyncGenerator[DistributedActorSystem]:
        """Put the data on the simulated disk, `after` seconds after it was saved, and start a node."""
        await asyncio.sleep(BACKUP_TIME + after)
        if self.form == "backup":
            snapshot, chunks = snapshots.read_file(self.release.backup)
            _, log = log_of_restore(snapshot, snapshots.data_reader(self.release.backup))
            begin_new_cluster(DATA, NodeId("n1"), snapshot.last_included_term, snapshot, chunks, [log])
        else:
            self.release.unpack_directory()
        system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=DATA)
        callback_state = declare(self.release, system, product)
        async with system:
            await system.wait_ready()
            assert callback_state == [f"written by {self.release}"]
            yield system

    async def resume(self, system: DistributedActorSystem) -> None:
        """Lift the pause in which a restored cluster starts."""
        if self.form == "backup":
            await cli(system, "actors", "resume")


def since(oldest: Release) -> list[Any]:
    """Return the parameters of the `saved` fixture for `oldest` and all later releases.

    `.ci/run` tests the oldest backup, and the data directory from which users upgrade to this release.
    """
    releases = [release for release in RELEASES if release >= oldest]
    first, *others = [Saved(release, form) for release in releases for form in ("backup", "directory")]
    parameters: list[Any] = [first]
    previous = max(release for release in RELEASES if release < CURRENT)
    for saved in others:
        is_upgrade = saved == Saved(previous, "directory")
        parameters.append(pytest.param(saved, marks=pytest.mark.extended if is_upgrade else pytest.mark.slow))
    return parameters


@pytest.fixture(params=since(Release(0, 3)), ids=str)
def saved(request: pytest.FixtureRequest, virtual_time: None) -> Any:
    return request.param


async def events(system: DistributedActorSystem, address: str) -> Any:
    return await system.ref(address).ask(Get("events"))


async def read_feed(system: DistributedActorSystem, cursor: str | None) -> tuple[list[object], str]:
    """Return the changes after `cursor`, and the next cursor."""
    seen: list[object] = []
    async with aclosing(system.changes("feed", Get("count"), after=cursor)) as changes:
        while not isinstance(change := await anext(changes), casty.UpToDate):
            seen.append((change.key, change.value if isinstance(change, casty.Changed) else type(change)))
        return seen, change.cursor


def report_attempt(job: Charge | Ship, ctx: casty.JobContext) -> str:
    return f"{job.label}, attempt {ctx.attempt}"


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_the_offline_tools_accept_the_backup(release: Release, tmp_path: Path) -> None:
    assert main(["backup", "verify", str(release.backup)]) == 0
    assert main(["restore", str(release.backup), str(tmp_path / "data"), "--node-id", "new"]) == 0
    assert all(check_backup(release.backup, partial(declare, release, product=SharedBarcodeProduct)).values())


async def test_attributes_and_tables_can_be_read_and_rewritten(saved: Saved) -> None:
    async with saved.start() as system:
        cart = system.ref("cart/full")

        async def check() -> None:
            assert await cart.ask(Get("scalars")) == (None, True, -7, 1.5, "text", b"\0\xff")
            assert await cart.ask(Get("favorite")) == TEA
            assert await cart.ask(Get("items")) == [("tea", TEA)]
            assert await cart.ask(Get("stock")) == [((Size.SMALL, -2), 2), ((Size.SMALL, 300), 1)]

        await check()
        await cart.ask("fill")  # This would duplicate the rows if the encoding of their keys had changed.
        await check()
        await cli(system, "actors", "migrate", "cart")
        for receiver in ("cart/dead", "paused/inbox"):  # `erase` objects to messages for missing actors.
            await system.ref(receiver).ask("add")
        await cli(system, "erase")
        await check()


@pytest.mark.extended
async def test_timers_fire_and_can_be_cancelled(saved: Saved) -> None:
    async with saved.start() as system:
        await system.ref("cart/cancelled").ask("cancel")
        await saved.resume(system)
        await asyncio.sleep(110)
        assert await events(system, "cart/timers") == []
        await asyncio.sleep(195)
        assert await events(system, "cart/timers") == ["idle", "every", "once", "every"]
        assert await events(system, "cart/cancelled") == []


async def test_a_pause_holds_messages_and_jobs_until_it_is_lifted(saved: Saved) -> None:
    async with saved.start() as system:
        system.worker(Charge, report_attempt)
        await saved.resume(system)
        await asyncio.sleep(2)
        for key in ("inbox", "held", "finished"):
            assert await events(system, f"paused/{key}") == []
        await cli(system, "actors", "resume", "paused")
        await asyncio.sleep(2)
        assert await events(system, "paused/inbox") == ["first", "second"]
        assert await events(system, "paused/held") == ["done: held, attempt 1"]
        assert await events(system, "paused/finished") == [f"done: by {saved.release}"]


@pytest.mark.extended
async def test_open_jobs_finish_and_can_be_cancelled(saved: Saved) -> None:
    async with saved.start() as system:
        await system.ref("cart/unwanted").ask("cancel")
        await saved.resume(system)
        system.worker(Charge, report_attempt)
        await asyncio.sleep(170)
        assert await events(system, "cart/waiting") == ["done: waiting, attempt 1"]
        assert await events(system, "cart/backoff") == ["done: backoff, attempt 2"]
        assert await events(system, "cart/unwanted") == ["failed: the job was cancelled"]
        await asyncio.sleep(110)
        assert await events(system, "cart/running") == ["done: running, attempt 2"]


async def test_a_stored_handle_interrupts_its_job(saved: Saved) -> None:
    """[ACTOR-102]"""
    running: set[str] = set()

    async def charge(job: Charge, ctx: casty.JobContext) -> str:
        running.add(ctx.actor)
        try:
            return await asyncio.Future[str]()
        finally:
            running.remove(ctx.actor)

    async with saved.start() as system:
        await saved.resume(system)
        system.worker(Charge, charge, stop_timeout=0)
        await asyncio.sleep(1)
        assert running == {"cart/waiting", "cart/unwanted"}
        await system.ref("cart/unwanted").ask("interrupt")
        await asyncio.sleep(2)
        assert running == {"cart/waiting"}
        assert await events(system, "cart/unwanted") == ["failed: the job was cancelled"]


async def test_dead_letters_can_be_retried(saved: Saved) -> None:
    job_id = json.loads(saved.release.job_ids.read_text())["cart/overdue"]
    async with saved.start() as system:
        system.worker(Ship, lambda job, ctx: f"{report_attempt(job, ctx)}, id {ctx.id}")
        await system.ref("cart/dead").ask("add")
        await saved.resume(system)
        outbox = json.loads(await cli(system, "actors", "outbox", "--json"))
        for letter in outbox["letters"]:
            await cli(system, "actors", "outbox", "--retry", letter["id"])
        await asyncio.sleep(2)
        assert await events(system, "cart/dead") == ["checkout"]
        assert await events(system, "cart/overdue") == [f"done: overdue, attempt 1, id {job_id}"]


async def test_idempotency_keys_return_the_original_outcome(saved: Saved) -> None:
    async with saved.start() as system:
        cart = system.ref("cart/keys")
        assert await cart.ask("add", idempotency_key="accepted") == 2
        with pytest.raises(casty.IdempotencyKeyReusedError):
            await cart.ask("stop", idempotency_key="accepted")
        with pytest.raises(casty.ResultLostError):
            await cart.ask("add", idempotency_key="erased")
        assert await cart.ask(Get("count")) == 2
        await system.ref("cart/empty").ask("add")
        with pytest.raises(casty.ApplicationError, match="the cart is empty"):
            await system.ref("cart/empty").ask("checkout", idempotency_key="rejected")


async def test_a_lease_is_held_until_it_expires(saved: Saved) -> None:
    async with saved.start() as system:
        [old_token] = await events(system, "cart/token")
        loop = asyncio.get_running_loop()
        started = loop.time()
        async with system.lease("printer", timeout=60) as lease:
            assert loop.time() - started > 25
            assert lease.token > int(old_token)


async def test_a_feed_with_repeated_tombstones_continues(saved: Saved) -> None:
    async with saved.start() as system:
        seen, cursor = await read_feed(system, None)
        assert seen == [("kept", 2), ("back", 1)]
        await system.ref("feed/gone").ask("add")
        await system.ref("feed/back").ask("stop")
        seen, _ = await read_feed(system, cursor)
        assert seen == [("gone", 1), ("back", casty.Deleted)]


@pytest.mark.extended
async def test_sessions_stay_open_until_they_have_been_idle_for_an_hour(saved: Saved) -> None:
    async with saved.start(after=3500) as system:
        assert store_of(system).data.count(SESSIONS) == 2
        await asyncio.sleep(120)
        assert store_of(system).data.count(SESSIONS) == 0


@pytest.mark.extended
async def test_open_jobs_keep_their_ids(saved: Saved) -> None:
    ids = json.loads(saved.release.job_ids.read_text())
    del ids["cart/overdue"]  # This job is a dead letter.
    async with saved.start(after=1000) as system:
        system.worker(Charge, lambda job, ctx: ctx.id)
        await saved.resume(system)
        await cli(system, "actors", "resume", "paused")
        await asyncio.sleep(310)
        for actor, job_id in ids.items():
            assert await events(system, actor) == [f"done: {job_id}"]
            assert await system.ref(actor).ask(Get("job_id")) == job_id


@pytest.mark.extended
@pytest.mark.parametrize("saved", since(Release(0, 4)), ids=str, indirect=True)
async def test_a_running_job_keeps_its_progress_and_its_key(saved: Saved) -> None:
    async with saved.start() as system:
        system.worker(Print, lambda job, ctx: f"{job.label} from {ctx.last_progress(int)}")
        await saved.resume(system)
        await asyncio.sleep(2)
        assert await events(system, "cart/printing") == []
        await asyncio.sleep(60)
        assert await events(system, "cart/printing") == ["done: first from 7", "done: second from None"]


since_0_5 = pytest.mark.parametrize("saved", since(Release(0, 5)), ids=str, indirect=True)


async def find(system: DistributedActorSystem, index: str, *prefix: object) -> Any:
    """Return the entries of an index of the products that begin with the values in `prefix`."""
    return await system.ref("product/a").ask(Find(index, prefix))


async def test_the_first_write_activates_the_newest_store_format(saved: Saved) -> None:
    """[ACTOR-106]"""
    async with saved.start() as system:
        await system.ref("cart/new").ask("add")
        assert store_formats.active_in(store_of(system).data) == store_formats.newest()


@since_0_5
async def test_index_entries_of_every_type_can_be_found_and_removed(saved: Saved) -> None:
    async with saved.start() as system:
        products = [("apple", "a"), ("bread", "b")]
        entries = [(value, *product) for value in VALUES for product in products]
        # Unlike `==`, this tells True from 1, and one time zone from another.
        assert repr(await find(system, "by_value")) == repr(entries)
        for value in VALUES:
            assert await find(system, "by_value", value) == products
            assert await find(system, "by_value", value, "bread") == [("b",)]
        await system.ref("product/b").ask(Describe("bread", 2))
        assert await find(system, "by_value") == [(value, "apple", "a") for value in VALUES]


@since_0_5
async def test_a_unique_index_refuses_a_duplicate_until_the_entry_is_removed(saved: Saved) -> None:
    async with saved.start() as system:
        with pytest.raises(casty.DuplicateError):
            await system.ref("product/e").ask(Describe("apple", 5))
        await system.ref("product/a").ask(Describe("apricot", 1))
        await system.ref("product/e").ask(Describe("apple", 5))
        names = [("apple", "e"), ("apricot", "a"), ("bread", "b"), ("cheese", "c"), ("dates", "d")]
        assert await find(system, "by_name") == names


@pytest.mark.parametrize("release", [each for each in RELEASES if each >= Release(0, 5)], ids=str)
def test_the_states_of_the_indexes_are_read_as_they_were_written(release: Release) -> None:
    """No node runs here, because a leader would hide a misread state by building the index again."""
    indexes = describe_indexes(open_backup(release.backup).data, declared=[])
    assert [(each.name, each.is_unique, each.state, each.done, each.actor) for each in indexes] == [
        ("by_barcode", True, "stuck", 2, "product/c"),
        ("by_name", True, "complete", 4, ""),
        ("by_value", False, "complete", 4, ""),
    ]
    assert "same entry as product/a" in indexes[0].reason
    with pytest.raises(AssertionError, match="product/c has the same entry as product/a"):
        check_backup(release.backup, partial(declare, release))


@since_0_5
async def test_a_stuck_build_continues_once_the_duplicate_is_removed(saved: Saved) -> None:
    async with saved.start() as system:
        await asyncio.sleep(2)
        with pytest.raises(casty.NotExecutedError, match="stuck"):
            await find(system, "by_barcode")
        await system.ref("product/c").ask(Describe("cheese", 3))
        await asyncio.sleep(2)
        assert await find(system, "by_barcode") == [(1, "a"), (2, "b"), (3, "c"), (4, "d")]


@pytest.mark.extended
@since_0_5
async def test_a_host_keeps_its_shards_until_its_lease_expires(saved: Saved) -> None:
    async with saved.start() as system:
        [old_token] = await events(system, "cart/shard-token")
        table = tables_of(system)["till"]
        assert table.hosts == {"test": host_leases_of(system)["$host/till/test"]}
        assert table.leaving == ()
        assert table.owners == ("test",) * 256
        assert table.tokens == (int(old_token),) * 256

        loop = asyncio.get_running_loop()
        started = loop.time()
        system.distribute("till", Till)
        token = await system.ref("till/1", Till).ask("token", timeout=60)
        assert loop.time() - started > 25
        assert token > int(old_token)


@pytest.mark.extended
@since_0_5
async def test_a_new_job_waits_for_the_stored_jobs_with_the_same_long_key(saved: Saved) -> None:
    started: list[str] = []

    async def publish(job: Publish, ctx: casty.JobContext) -> None:
        started.append(job.label)

    async with saved.start() as system:
        system.worker(Publish, publish)
        await saved.resume(system)
        await system.ref("product/a").ask(Publish("third", LONG_KEY))
        await system.ref("product/a").ask(Publish("other key", LONG_KEY + "x"))
        await asyncio.sleep(2)
        assert started == ["other key"]
        await asyncio.sleep(120)
        assert started == ["other key", "first", "second", "third"]


class IncompatibleProduct(Product):
    """A version that can load none of the stored products."""

    def __init__(self) -> None:
        super().__init__()
        self.price = 0

    @staticmethod
    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        raise ValueError("the product has no price")


@pytest.mark.extended
@pytest.mark.parametrize(("product", "unreadable"), [(Product, 0), (IncompatibleProduct, 4)])
@pytest.mark.parametrize("release", [each for each in RELEASES if each >= Release(0, 5)], ids=str)
async def test_a_checkpoint_of_the_compatibility_check_neither_hides_nor_invents_unreadable_records(
    release: Release, product: type[Product], unreadable: int, virtual_time: None
) -> None:
    """[ACTOR-96] A later release may ignore the checkpoint, but must not trust it for other classes."""
    with ZipFile(release.directory) as files:
        assert b"catalog:Describe" in files.read("checked"), "the fixture has no checkpoint"
    async with Saved(release, "directory").start(product=product) as system:
        await asyncio.sleep(5)
        status = parts_of(system).engine.check.status()
        assert status["is_done"]
        assert status["unreadable"] == unreadable


since_1_1 = pytest.mark.parametrize("saved", since(Release(1, 1)), ids=str, indirect=True)


@since_1_1
async def test_failed_waits_for_the_deadline_of_an_exited_workers_thread(saved: Saved) -> None:
    """[JOB-4] The deadline is 40 seconds after the data was saved."""
    async with saved.start() as system:
        await saved.resume(system)
        await system.ref("cart/exited").ask("interrupt")
        await asyncio.sleep(30)
        assert await events(system, "cart/exited") == []
        await asyncio.sleep(20)
        assert await events(system, "cart/exited") == ["failed: the job was cancelled"]


@since_1_1
async def test_a_collision_with_a_sent_class_does_not_apply_to_states(saved: Saved) -> None:
    """[VALUE-11] A stored name collision with a class that was only sent leaves states readable."""
    name = f"{Size.__module__}:Size"
    async with saved.start() as system:
        data = store_of(system).data
        assert ["billing:Size", name] in [sorted(group) for group in member_groups(data, name)]
        assert not any("billing:Size" in group for group in actor_groups(data, name))


since_2_0 = pytest.mark.parametrize("saved", since(Release(2, 0)), ids=str, indirect=True)
releases_since_2_0 = pytest.mark.parametrize(
    "release", [each for each in RELEASES if each >= Release(2, 0)], ids=str
)


@pytest.mark.extended
@since_2_0
async def test_tables_of_records_with_every_kind_of_column_can_be_read(saved: Saved) -> None:
    """[VALUE-14]"""
    backup = saved.release.backup.read_bytes()
    assert bytes((EXT_TABLE, 0x92)) in backup
    async with saved.start() as system:
        assert repr(await system.ref("ledger/full").ask(Get("columns"))) == repr(ledger.columns())


@pytest.mark.extended
@since_2_0
async def test_an_object_that_was_stored_twice_is_still_one_object(saved: Saved) -> None:
    """[VALUE-16]"""
    async with saved.start() as system:
        full = system.ref("ledger/full")
        await full.ask("second")
        assert await full.ask(Get("same_notes")) == ["first", "second"]
        assert await full.ask(Get("pair")) == [["first", "second"], ["first", "second"]]


@pytest.mark.extended
@since_2_0
async def test_an_aborted_job_may_have_acted(saved: Saved) -> None:
    async with saved.start() as system:
        await saved.resume(system)
        aborted = system.ref("ledger/aborted")
        assert await aborted.ask(Get("failure")) is None
        await cli(system, "actors", "resume", "ledger")
        await asyncio.sleep(2)
        assert await aborted.ask(Get("failure")) == ("the cart is empty", True)


async def replay_with(release: Release, apply: Callable[[str], None]) -> None:
    """Start a node on the release's data directory with another apply callback, and wait until it is ready."""
    await asyncio.sleep(BACKUP_TIME + 1)
    release.unpack_directory()
    system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=DATA)
    system.set_apply_callback(apply)
    system.set_snapshot_callbacks(lambda: b"", lambda data: None)
    async with system:
        await system.wait_ready()


@pytest.mark.extended
@releases_since_2_0
async def test_a_command_with_the_strict_prefix_is_rejected_only_by_an_application_error(
    release: Release, virtual_time: None
) -> None:
    """[ACTOR-138] Without the prefix, the `KeyError` would count as the rejection that is on record."""

    def apply(command: str) -> None:
        raise KeyError(command)

    with pytest.raises(casty.StorageError, match=f"KeyError.*{REJECTED_COMMAND}"):
        await replay_with(release, apply)


@pytest.mark.extended
@releases_since_2_0
async def test_the_recorded_outcomes_halt_a_callback_that_accepts_a_rejected_command(
    release: Release, virtual_time: None
) -> None:
    """[ACTOR-139]"""
    with pytest.raises(casty.StorageError, match="was once rejected"):
        await replay_with(release, lambda command: None)


def file_format_in(fixture: Path) -> int:
    with ZipFile(fixture) as files:
        return file_format_of({name: files.read(name) for name in files.namelist()})


def test_every_released_format_has_a_fixture() -> None:
    """If this fails at a release, run `python -m tests.compatibility.write data`, and commit the files."""
    file_formats = set(range(5, FORMAT + 1))
    stores = set(store_formats.supported())
    if "dev" in casty.__version__:  # The newest formats may still change.
        file_formats.remove(FORMAT)
        stores.remove(store_formats.newest())
    fixtures = [release.directory for release in RELEASES]
    fixtures += [release.commands for release in releases_with(".commands.zip")]
    assert file_formats <= set(map(file_format_in, fixtures))
    assert stores <= {store_formats.active_in(open_backup(release.backup).data) for release in RELEASES}
