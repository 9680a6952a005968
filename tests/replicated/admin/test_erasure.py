"""Erasure: deleted data leaves the store and the files of all members."""

import asyncio
import io
from contextlib import redirect_stdout
from dataclasses import dataclass
from typing import Any

import pytest

from casty import (
    ActorFailedError,
    ApplicationError,
    CursorExpiredError,
    DistributedActorSystem,
    Job,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    ResultLostError,
    UpToDate,
)
from casty.cli.admin.erase import erase
from casty.cli.arguments import parse
from casty.cluster.backups import KEEP_SECONDS
from casty.replicated.protocol.requests import OK, OUTDATED
from casty.storage.formats import BASE_FORMAT
from casty.testing import Cluster
from tests.raft_host.inside import raft_host_of
from tests.replicated.inside import RawClient, followers, host_of, until

pytestmark = pytest.mark.extended

SECRET = "1 Secret Street"


@dataclass(frozen=True)
class Ship(Job[None]):
    timeout = 5
    max_attempts = 1

    address: str


@dataclass(frozen=True)
class Address(Query[str]):
    pass


class Order(ReplicatedActor[Any]):
    def __init__(self) -> None:
        self.address = ""
        self.changes = 0

    async def receive(self, msg: Any, ctx: ReplicatedContext[Any]) -> None:
        match msg:
            case "delete":
                ctx.stop()
            case "ship":
                ctx.enqueue(Ship(self.address))
                for _ in range(200):  # more timers than a deletion removes the due keys of
                    ctx.send_after(86_400, self.address)
            case "count":
                ctx.reply(self.changes)
            case ["reject", text]:
                raise ApplicationError(text)
            case str():
                self.address = msg
                self.changes += 1
                ctx.reply(msg)
            case _:
                pass


def setup(system: DistributedActorSystem) -> None:
    system.register_type(Address)
    system.replicate("order", Order, changes=True)


def holders(cluster: Cluster) -> set[str]:
    """Return the names of the nodes that have the secret in any file."""
    return {
        name
        for name in cluster.computers.names
        if any(SECRET.encode() in each for each in files(cluster, name))
    }


def files(cluster: Cluster, node: str) -> list[bytes]:
    """Return the contents of a node's files, including deleted ones that a power cut could bring back."""
    disk = host_of(cluster, node).disk.files
    return [file.cached for file in (disk.durable_names | disk.cached_names).values()]


async def store_and_delete(system: DistributedActorSystem) -> None:
    order = system.ref(f"order/{SECRET}", Order)
    await order.ask(SECRET)
    await order.ask("delete")


async def casty_erase(system: DistributedActorSystem, seconds: int = 30) -> tuple[int, str]:
    arguments = parse(["erase", f"--timeout={seconds}"])
    arguments.options = ""
    with redirect_stdout(io.StringIO()) as out:
        status = await erase(system, arguments)
    return status, out.getvalue()


@pytest.mark.slow
async def test_erasure_leaves_no_copy_while_others_write(cluster: Cluster) -> None:
    """[ACTOR-92], ERASE-1, STORE-29: No old snapshot, retained entry, timer key or feed keeps the data, even on
    a learner.
    """
    system = await cluster.start(3, setup)
    await system.change_members(learners=(await followers(cluster))[:1])
    order, other = system.ref(f"order/{SECRET}", Order), system.ref("order/other", Order)
    await order.ask(SECRET)
    cluster.worker(Ship, lambda job, ctx: None)
    await order.ask("ship")
    await asyncio.sleep(1)
    for name in cluster.systems:
        await cluster.run_on(name, lambda each: each.create_snapshot())
    await order.ask("delete")
    assert holders(cluster) == {"n1", "n2", "n3"}
    erasing, written = asyncio.create_task(casty_erase(system)), 0
    while not erasing.done():
        await asyncio.gather(*(other.ask("x" * 100) for _ in range(3)), asyncio.sleep(0.002))
        written += 3
    assert (erasing.result()[0], holders(cluster)) == (0, set())
    for name in list(cluster.systems):
        await cluster.restart(name)
    snapshots = [raft_host_of(each).raft for each in cluster.systems.values()]
    before = [raft and raft.snapshot for raft in snapshots]
    assert await other.ask("count") == written
    await asyncio.sleep(5)
    assert [raft and raft.snapshot for raft in snapshots] == before, "a restart needs no further snapshot"


async def test_a_repetition_of_an_erased_message_does_not_run(cluster: Cluster) -> None:
    """[ACTOR-92], ERASE-1: A retry of an erased message does not run again, whether it is recognized by its
    session or by its idempotency key.
    """
    system = await cluster.start(3, setup)
    order, gone = system.ref("order/1", Order), system.ref("order/gone", Order)
    async with cluster.connect() as client:
        raw = RawClient(client)
        session = await raw.open()
        assert (await raw.message(session, 1, "order/1", SECRET)).status == OK
        await order.ask(SECRET, idempotency_key="set")
        with pytest.raises(ApplicationError):
            await order.ask(["reject", SECRET], idempotency_key="reject")
        await order.ask("moved")
        await gone.ask("delete", idempotency_key="delete")
        status, text = await casty_erase(system)
        assert (status, holders(cluster)) == (0, set())
        assert "stay in 1 idempotency key" in text
        assert (await raw.message(session, 1, "order/1", SECRET)).status == OUTDATED
        assert (await raw.message(session, 2, "order/1", "count", after=1)).status == OK
    with pytest.raises(ResultLostError, match="its reply was erased"):
        await order.ask(SECRET, idempotency_key="set")
    with pytest.raises(ActorFailedError, match="was rejected"):
        await order.ask(["reject", SECRET], idempotency_key="reject")
    assert await order.ask("count") == 3


async def test_erasure_completes_when_the_store_is_scanned_in_many_steps(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-92], ERASE-1."""
    monkeypatch.setattr("casty.replicated.admin.erasure.WINDOW_BYTES", 1)
    system = await cluster.start(1, setup)
    order = system.ref("order/1", Order)
    for key in "abcde":
        await order.ask(SECRET * 1500, idempotency_key=key)
    await order.ask("delete")
    status, text = await casty_erase(system)
    assert (status, holders(cluster)) == (0, set())
    assert "stay in 5 idempotency keys" in text


async def test_only_cursors_before_an_erased_deletion_expire(cluster: Cluster) -> None:
    """[ACTOR-92], ERASE-1."""
    system = await cluster.start(3, setup)

    async def read(cursor: Any) -> Any:
        async for item in system.changes("order", Address(), after=cursor):
            if isinstance(item, UpToDate):
                return item.cursor
        return None

    before = await read(None)
    await store_and_delete(system)
    after = await read(before)
    assert (await casty_erase(system))[0] == 0
    await read(after)
    with pytest.raises(CursorExpiredError):
        await read(before)


@pytest.mark.usefixtures("failing_actors")
async def test_erasure_reports_jobs_and_dead_letters_of_deleted_actors(cluster: Cluster) -> None:
    """[ACTOR-92], ERASE-1 Erasure fails while such work remains, and succeeds once an operator has
    dropped it.
    """
    system = await cluster.start(3, setup)
    order = system.ref("order/1", Order)
    for message in (SECRET, "ship", "delete"):
        await order.ask(message)
    status, text = await casty_erase(system)
    assert (status, "Deleted actors have 1 unfinished job." in text) == (1, True)
    async with cluster.connect() as client:  # a worker that never reports
        await client.wait_ready(5)
        raw = RawClient(client)
        await raw.message(await raw.open(), 1, f"$jobs/{__name__}:Ship", ["take", 1])
    await asyncio.sleep(60)
    status, text = await casty_erase(system)
    assert (status, "Deleted actors have 1 dead letter." in text) == (1, True)
    service = system.ref("$replicas", node=await cluster.leader())
    for letter in (await service.ask({"op": "outbox"}))["letters"]:
        await service.ask({"op": "drop", "id": letter["id"]})
    assert holders(cluster)
    assert ((await casty_erase(system))[0], holders(cluster)) == (0, set())


@pytest.mark.slow
async def test_erasure_reports_offline_member_which_erases_after_restart(cluster: Cluster) -> None:
    """[ACTOR-92], ERASE-1: An unfinished transfer of an old snapshot to that member does not block
    the leader.
    """
    system = await cluster.start(3, setup, kept_entries=0, max_frame_size=64 << 10)
    order, (away, _) = system.ref("order/1", Order), await followers(cluster)
    await order.ask(SECRET)
    await cluster.kill(away)
    for key in range(100):
        await system.ref(f"order/large{key}", Order).ask("x" * 10_000)
    await cluster.run_on(await cluster.leader(), lambda each: each.create_snapshot())
    cluster.computers.start(host_of(cluster, away))
    while sum(map(len, files(cluster, away))) < 200_000:
        await asyncio.sleep(0.001)
    await cluster.kill(away)
    assert sum(map(len, files(cluster, away))) < 900_000, "it has a part of the snapshot"
    await order.ask("delete")
    status, text = await casty_erase(system)
    assert (status, holders(cluster)) == (75, {away})
    assert f"{away}: not erased, because it does not answer" in text
    assert text.count(": erased") == 2
    await cluster.restart(away)
    await until(lambda: not holders(cluster))


async def test_erasure_reports_member_that_cannot_take_a_snapshot(cluster: Cluster) -> None:
    """[ACTOR-92]."""

    def without_snapshots(system: DistributedActorSystem) -> None:
        setup(system)
        system.set_apply_callback(lambda command, position: None)

    system = await cluster.start(1, without_snapshots)
    await store_and_delete(system)
    status, text = await casty_erase(system)
    assert status == 75
    assert "n1: not erased, because cannot take a snapshot on this node" in text


@pytest.mark.slow
async def test_a_backup_in_progress_delays_the_erasure(cluster: Cluster) -> None:
    """[ACTOR-92] A member keeps the old snapshot that a backup is reading, and erases it when the backup has
    ended.
    """
    system = await cluster.start(1, setup)
    order = system.ref("order/1", Order)
    await order.ask(SECRET * 100_000)
    await system.ref("$cluster", node="n1").ask({"op": "snapshot", "file_format": BASE_FORMAT})
    await order.ask("delete")
    status, text = await casty_erase(system)
    assert (status, "a backup is being copied" in text) == (75, True)
    await asyncio.sleep(KEEP_SECONDS)
    assert not holders(cluster)


@pytest.mark.parametrize(
    "fault_seconds", [None, *(pytest.param(each, marks=pytest.mark.slow) for each in (1, 2.5, 3.5))]
)
async def test_erase_every_bounds_how_long_deleted_data_stays_on_disk(
    cluster: Cluster, fault_seconds: float | None
) -> None:
    """[ACTOR-92] The bound holds on an idle cluster, and when the leader is killed during an erasure."""
    system = await cluster.start(3, setup, erase_every=60)
    await asyncio.sleep(10)
    await store_and_delete(system)
    await asyncio.sleep(50)
    assert holders(cluster)
    if fault_seconds is not None:
        await asyncio.sleep(fault_seconds)
        await cluster.kill(leader := await cluster.leader())
        await cluster.restart(leader)
    await until(lambda: not holders(cluster), 12)
