"""A backup written by Casty 0.3 can be restored, and every kind of record in it still works."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator
from contextlib import aclosing, asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

import casty
from casty import DistributedActorSystem
from casty.cli.admin.backup import log_of_restore
from casty.cli.main import main
from casty.log.apply.snapshot_format import read_chunks, read_contents
from casty.log.disk.restore import begin_new_cluster
from casty.raft.types import NodeId
from casty.replicated.store.keys import CHANGES, SESSIONS, TOMBSTONES
from casty.replicated.store.state_machine import Store
from casty.storage import snapshots
from casty.testing import check_backup
from tests.compatibility.shop import BACKUP_TIME, TEA, Cart, Charge, Get, Ship, Size, cli, setup
from tests.replicated.inside import store_of

BACKUP = Path(__file__).with_name("v0_3.backup")

CHARGE_IDS = {
    "paused/held": "3a352708-a14c-8b6e-977e-71563e8373dc",
    "cart/backoff": "21650ed4-2c3e-88fc-80ab-d6eebc3f712e",
    "cart/running": "c5bbe33b-9479-8ec0-a975-3239df8d4e24",
    "cart/waiting": "7c26fb6a-e9bd-884c-bf21-2d3e0b724f8b",
    "cart/unwanted": "b4db360e-b33d-8752-a71a-e8a8a5133208",
}
"""The ids that 0.3 gave to the open jobs, by actor."""

OVERDUE_ID = "1cbb15c7-e3f0-82b1-a368-61b821340fb3"


@asynccontextmanager
async def restored(after: float = 1) -> AsyncGenerator[DistributedActorSystem]:
    """Restore the backup to the simulated disk, `after` seconds after it was taken, and start the node."""
    await asyncio.sleep(BACKUP_TIME + after)
    snapshot, chunks = snapshots.read_file(BACKUP)
    _, log = log_of_restore(snapshot, snapshots.data_reader(BACKUP))
    begin_new_cluster(Path("/data"), NodeId("new"), snapshot.last_included_term, snapshot, chunks, [log])
    system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="new", persistence_dir="/data")
    callback_state = setup(system)
    async with system:
        await system.wait_ready()
        assert callback_state == ["written by 0.3"]
        yield system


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


def test_the_backup_has_every_key_prefix_of_0_3() -> None:
    snapshot, _ = snapshots.read_file(BACKUP)
    read = snapshots.data_reader(BACKUP)
    store = Store()
    store.load(read_chunks(read, *read_contents(read, snapshot.size).store))()
    assert {chr(key[0]) for key, _ in store.data.items(b"", b"\xff")} == set("artidoxjyfclespkuvnmw")


def test_the_offline_tools_accept_the_backup(tmp_path: Path) -> None:
    assert main(["backup", "--verify", str(BACKUP)]) == 0
    assert main(["restore", str(BACKUP), str(tmp_path / "data"), "--node-id", "new"]) == 0
    assert all(check_backup(BACKUP, setup).values())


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


async def test_attributes_and_tables_can_be_read_and_rewritten(virtual_time: None) -> None:
    async with restored() as system:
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


async def test_timers_fire_and_can_be_cancelled(virtual_time: None) -> None:
    async with restored() as system:
        await system.ref("cart/cancelled").ask("cancel")
        await cli(system, "actors", "resume")
        await asyncio.sleep(110)
        assert await events(system, "cart/timers") == []
        await asyncio.sleep(195)
        assert await events(system, "cart/timers") == ["idle", "every", "once", "every"]
        assert await events(system, "cart/cancelled") == []


async def test_a_pause_holds_messages_and_jobs_until_it_is_lifted(virtual_time: None) -> None:
    async with restored() as system:
        system.worker(Charge, report_attempt)
        await cli(system, "actors", "resume")
        await asyncio.sleep(2)
        for key in ("inbox", "held", "finished"):
            assert await events(system, f"paused/{key}") == []
        await cli(system, "actors", "resume", "paused")
        await asyncio.sleep(2)
        assert await events(system, "paused/inbox") == ["first", "second"]
        assert await events(system, "paused/held") == ["done: held, attempt 1"]
        assert await events(system, "paused/finished") == ["done: by 0.3"]


async def test_open_jobs_finish_and_can_be_cancelled(virtual_time: None) -> None:
    async with restored() as system:
        await system.ref("cart/unwanted").ask("cancel")
        await cli(system, "actors", "resume")
        system.worker(Charge, report_attempt)
        await asyncio.sleep(170)
        assert await events(system, "cart/waiting") == ["done: waiting, attempt 1"]
        assert await events(system, "cart/backoff") == ["done: backoff, attempt 2"]
        assert await events(system, "cart/unwanted") == ["failed: the job was cancelled"]
        await asyncio.sleep(110)
        assert await events(system, "cart/running") == ["done: running, attempt 2"]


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

    async with restored(after=downtime) as system:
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


async def test_a_stored_handle_interrupts_its_job(virtual_time: None) -> None:
    """[ACTOR-102]"""
    running: set[str] = set()

    async def charge(job: Charge, ctx: casty.JobContext) -> str:
        running.add(ctx.actor)
        try:
            return await asyncio.Future[str]()
        finally:
            running.remove(ctx.actor)

    async with restored() as system:
        await cli(system, "actors", "resume")
        system.worker(Charge, charge, stop_timeout=0)
        await asyncio.sleep(1)
        assert running == {"cart/waiting", "cart/unwanted"}
        await system.ref("cart/unwanted").ask("interrupt")
        await asyncio.sleep(2)
        assert running == {"cart/waiting"}
        assert await events(system, "cart/unwanted") == ["failed: the job was cancelled"]


async def test_dead_letters_can_be_retried(virtual_time: None) -> None:
    async with restored() as system:
        system.worker(Ship, lambda job, ctx: f"{report_attempt(job, ctx)}, id {ctx.id}")
        await system.ref("cart/dead").ask("add")
        await cli(system, "actors", "resume")
        outbox = json.loads(await cli(system, "actors", "outbox", "--json"))
        for letter in outbox["letters"]:
            await cli(system, "actors", "outbox", "--retry", letter["id"])
        await asyncio.sleep(2)
        assert await events(system, "cart/dead") == ["checkout"]
        assert await events(system, "cart/overdue") == [f"done: overdue, attempt 1, id {OVERDUE_ID}"]


async def test_idempotency_keys_return_the_original_outcome(virtual_time: None) -> None:
    async with restored() as system:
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


async def test_a_lease_is_held_until_it_expires(virtual_time: None) -> None:
    async with restored() as system:
        [old_token] = await events(system, "cart/token")
        loop = asyncio.get_running_loop()
        started = loop.time()
        async with system.lease("printer", timeout=60) as lease:
            assert loop.time() - started > 25
            assert lease.token > int(old_token)


async def test_a_feed_with_repeated_tombstones_continues(virtual_time: None) -> None:
    async with restored() as system:
        seen, cursor = await read_feed(system, None)
        assert seen == [("kept", 2), ("back", 1)]
        await system.ref("feed/gone").ask("add")
        await system.ref("feed/back").ask("stop")
        seen, _ = await read_feed(system, cursor)
        assert seen == [("gone", 1), ("back", casty.Deleted)]


async def test_old_tombstones_expire_without_disturbing_a_new_one(virtual_time: None) -> None:
    """CHANGES-1: the six tombstones written by 0.3 have no pointers."""
    async with restored(after=7 * 86_400 - BACKUP_TIME - 10) as system:
        store = store_of(system)
        _, cursor = await read_feed(system, None)
        await system.ref("feed/back").ask("stop")
        assert store.data.count(CHANGES) == 8
        await asyncio.sleep(30)
        assert store.data.count(CHANGES) == 2
        assert store.data.count(TOMBSTONES) == 1
        seen, _ = await read_feed(system, cursor)
        assert seen == [("back", casty.Deleted)]


async def test_sessions_stay_open_until_they_have_been_idle_for_an_hour(virtual_time: None) -> None:
    async with restored(after=3500) as system:
        assert store_of(system).data.count(SESSIONS) == 2
        await asyncio.sleep(120)
        assert store_of(system).data.count(SESSIONS) == 0
