"""Full or slow disks: nodes stay up, rejected commands have no effect, and the cluster recovers."""

import asyncio
import json
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from casty import (
    CommitUncertainError,
    DiskFullError,
    DistributedActorSystem,
    Job,
    NotExecutedError,
    Query,
    ReplicatedActor,
    ReplicatedContext,
)
from casty.cluster.admin import status
from casty.monitoring.diagnosis import conclusions
from casty.monitoring.report import Report, State
from casty.monitoring.tables import rows
from casty.raft.types import NodeId
from casty.storage.files import FileStorage
from casty.testing import Cluster
from tests.cluster.inside import node_parts
from tests.network.inside import node_of
from tests.raft_host.harness import commit
from tests.raft_host.inside import raft_host_of

pytestmark = pytest.mark.extended

NAMES = ("n1", "n2", "n3")
SIZE = 1 << 20
FORGET = "forget"


class Numbers:
    """A state machine whose commands are a number plus padding, and which keeps only the numbers."""

    def __init__(self) -> None:
        self.seen: list[int] = []

    def apply(self, command: Any) -> None:
        self.seen = [] if command[0] == FORGET else [*self.seen, command[0]]

    def snapshot(self) -> bytes:
        return json.dumps(self.seen).encode()

    def restore(self, data: bytes) -> None:
        self.seen = json.loads(data)


@dataclass(frozen=True)
class Rings(Query[int]):
    pass


@dataclass(frozen=True)
class Call(Job[None]):
    pass


class Alarm(ReplicatedActor[str | Rings]):
    def __init__(self) -> None:
        self.rings = 0

    async def receive(self, msg: str | Rings, ctx: ReplicatedContext[str | Rings]) -> None:
        if msg == "set":
            ctx.send_after(5, "ring")
        elif msg == "call":
            ctx.enqueue(Call())
        elif msg == "ring":
            self.rings += 1
        ctx.reply(self.rings)


class Machines(dict[str, Numbers]):
    def __call__(self, system: DistributedActorSystem) -> None:
        self[str(system.node_id)] = numbers = Numbers()
        system.set_apply_callback(numbers.apply)
        system.set_snapshot_callbacks(numbers.snapshot, numbers.restore)


def report(cluster: Cluster) -> Report:
    parts = {name: node_parts(system) for name, system in cluster.systems.items()}
    return Report({name: status(each.raft_host, each.engine, each.archiver) for name, each in parts.items()})


def leave_free(cluster: Cluster, name: str, free: int) -> None:
    """Shrink a node's disk to leave `free` bytes, as if another program had filled it."""
    files = cluster.computers.hosts[NAMES.index(name)].disk.files.cached_names
    cluster.resize_disk(name, free + sum(len(file.cached) for file in files.values()))


def setup(system: DistributedActorSystem) -> None:
    Machines()(system)
    system.replicate("alarm", Alarm)


async def fill(cluster: Cluster) -> None:
    """Fill all disks, so that the leader refuses commands and compaction cannot help."""
    await commit(cluster, ["state" * 40_000])
    await asyncio.sleep(1)
    for name in NAMES:
        await cluster.run_on(name, lambda each: each.create_snapshot())
        leave_free(cluster, name, 60_000)
    await asyncio.sleep(3)


@pytest.mark.parametrize("seed", [0, 1, 14])
@pytest.mark.slow_except("1")
async def test_cluster_survives_full_disks_and_resumes_when_space_is_freed(cluster: Cluster, seed: int) -> None:
    """REQUEST-9, PERSIST-8: No node stops while the disks are full."""
    random, machines = Random(seed), Machines()
    await cluster.start(3, machines)
    outcomes: dict[int, type | None] = {}

    async def write(number: int) -> None:
        try:
            await commit(cluster, [number, bytes(random.choice((10, 8000, 60_000)))])
            outcomes[number] = None
        except (NotExecutedError, CommitUncertainError) as error:
            outcomes[number] = type(error)

    for name in NAMES:
        cluster.resize_disk(name, SIZE)
    await asyncio.sleep(2)
    for step in range(12):
        await asyncio.gather(*map(write, range(100 * step, 100 * step + random.randint(10, 60))))
        if step >= 4:
            await asyncio.sleep(0.1)  # PERSIST-8 cannot save a write that has begun when the disk shrinks
            name = random.choice(NAMES)
            cluster.resize_disk(name, SIZE)
            if random.random() < 0.6:
                leave_free(cluster, name, random.choice((0, 30_000, 200_000)))
        await asyncio.sleep(random.uniform(0, 3))
    for name in NAMES:
        cluster.resize_disk(name, SIZE)
    await asyncio.sleep(8)
    await commit(cluster, [-1])
    await asyncio.sleep(1)
    seen = machines["n1"].seen
    assert machines["n2"].seen == machines["n3"].seen == seen
    assert len(set(seen)) == len(seen)
    assert {None, DiskFullError} <= set(outcomes.values())
    for number, outcome in outcomes.items():
        assert outcome is CommitUncertainError or (number in seen) == (outcome is None), (number, outcome)


@pytest.mark.parametrize("small", [NAMES, ("leader",), ("follower",)], ids=["all", "leader", "follower"])
@pytest.mark.slow_except("all")
async def test_a_log_of_several_times_the_disk_is_compacted(cluster: Cluster, small: tuple[str, ...]) -> None:
    """REQUEST-9: One small disk causes no refusals, and small disks on all members only slow the
    writer down.
    """
    await cluster.start(3, machines := Machines())
    leader = await cluster.leader()
    roles = {"leader": leader, "follower": next(name for name in NAMES if name != leader)}
    for name in small:
        cluster.resize_disk(roles.get(name, name), SIZE)
    await asyncio.sleep(2)
    refused = 0
    for number in range(200):
        while refused < 200:
            try:
                await commit(cluster, [number, bytes(20_000)])
                break
            except DiskFullError:
                refused += 1
                await asyncio.sleep(1)
    await asyncio.sleep(40)  # a small disk accepts part of the log every few seconds
    assert bool(refused) == (small == NAMES)
    assert [machines[name].seen for name in NAMES] == [list(range(200))] * 3
    assert small != ("leader",) or await cluster.leader() != leader


async def test_cluster_with_full_disks_refuses_writes_but_serves_reads_and_leases(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """REQUEST-9."""
    system = await cluster.start(3, setup)
    alarm = await system.lookup("alarm/a", Alarm)
    await alarm.ask("set")
    await fill(cluster)
    leader = await cluster.leader()
    follower = next(name for name in NAMES if name != leader)

    async def hold(each: DistributedActorSystem) -> None:
        async with each.lease("work", duration=2):
            await asyncio.sleep(6)
            await each.read_barrier()

    async with cluster.connect() as client:
        for call in (
            client.ref("alarm/b").ask("ring"),
            system.ref("alarm/b").ask("ring"),
            system.ref("alarm/b", node=follower).ask("ring"),
            cluster.run_on(follower, lambda each: each.ref("alarm/b").ask("ring")),
            cluster.run_on(leader, lambda each: each.append_command([1])),
        ):
            with pytest.raises(DiskFullError, match="disk space is too low on n1, n2, n3"):
                await call
    assert node_of(cluster.systems[leader]).refused == {"disk_full": 5}
    await cluster.run_on(follower, hold)
    await system.transfer_leadership(follower)
    assert await alarm.ask(Rings()) == 0
    full = report(cluster)
    assert (full.exit_status, full.problems) == (2, dict.fromkeys(NAMES, State.FULL))
    assert "cannot accept writes, because disk space is too low" in "".join(conclusions(full, ""))
    assert "the disk of n1 is full" in caplog.text
    for name in NAMES:
        cluster.resize_disk(name, 100 * SIZE)
    await asyncio.sleep(4)
    assert await alarm.ask(Rings()) == 1
    assert report(cluster).exit_status == 0


async def test_concurrent_asks_are_all_refused_when_disks_are_full(cluster: Cluster) -> None:
    """REQUEST-9: A request behind a refused one must not reach the log either."""
    system = await cluster.start(3, setup)
    alarm = await system.lookup("alarm/a", Alarm)
    await alarm.ask("ring")
    await fill(cluster)
    applied = cluster.systems["n1"].last_applied
    errors = await asyncio.gather(*(alarm.ask("ring") for _ in range(300)), return_exceptions=True)
    assert set(map(type, errors)) == {DiskFullError}
    assert cluster.systems["n1"].last_applied == applied


async def test_new_leader_runs_pending_jobs_while_full_disks_make_it_refuse_writes(cluster: Cluster) -> None:
    heard: list[str] = []
    system = await cluster.start(3, setup)
    await (await system.lookup("alarm/a", Alarm)).ask("call")
    await commit(cluster, ["state" * 40_000])
    await asyncio.sleep(1)
    for name in NAMES:
        await cluster.run_on(name, lambda each: each.create_snapshot())
        await fall_short(cluster, name, 0.1)
    leader = await cluster.leader()
    await system.transfer_leadership(next(name for name in NAMES if name != leader))
    cluster.worker(Call, lambda job, ctx: heard.append(ctx.actor))
    await asyncio.sleep(1)
    assert heard == ["alarm/a"]
    with pytest.raises(DiskFullError):
        await commit(cluster, [1])


async def test_low_disk_space_frees_log_entries_covered_by_the_last_snapshot(cluster: Cluster) -> None:
    """REQUEST-9: If space runs low after a snapshot, the entries that it covers are deleted, so new
    commands can commit.
    """
    await cluster.start(3, Machines())
    for number in range(20):
        await commit(cluster, [number, bytes(20_000)])
    await asyncio.sleep(60)
    for name in NAMES:
        await cluster.run_on(name, lambda each: each.create_snapshot())
        leave_free(cluster, name, 300_000)
    await asyncio.sleep(70)
    await commit(cluster, [20])


async def test_disk_that_stops_reporting_free_space_is_not_considered_full(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """REQUEST-9: When free space can no longer be measured, all members disregard the last measurement."""
    await cluster.start(3, setup)
    await fill(cluster)
    monkeypatch.setattr(FileStorage, "space", Mock(side_effect=OSError))
    for name in NAMES:
        cluster.resize_disk(name, 100 * SIZE)
    await asyncio.sleep(3)
    await commit(cluster, [1])


async def test_equal_disks_do_not_pass_the_leadership_around(cluster: Cluster) -> None:
    """REQUEST-9: Each disk is briefly full before its compaction, which must not trigger a
    leadership transfer.
    """
    _system, random = await cluster.start(3, Machines()), Random(1)
    for name in NAMES:
        cluster.resize_disk(name, SIZE)
    await asyncio.sleep(2)
    leaders = {await cluster.leader()}
    for number in range(300):
        with suppress(DiskFullError):
            await commit(cluster, [number, bytes(random.choice((10, 5000, 40_000)))])
        await asyncio.sleep(0.08)
        leaders.add(await cluster.leader())
    assert len(leaders) == 1


async def test_a_slow_disk_and_a_nearly_full_one_are_reported(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    system = await cluster.start(3, Machines(), snapshot_every=None)
    await system.transfer_leadership("n3")  # a leader with such a slow disk would cause an election
    await commit(cluster, [0, bytes(400_000)])
    cluster.resize_disk("n2", SIZE)
    disk = cluster.computers.hosts[0].disk
    usual, disk.sync_seconds = disk.sync_seconds, (0.9, 0.9)
    await asyncio.sleep(1)
    await commit(cluster, [1])
    await asyncio.sleep(4)
    disk.sync_seconds = usual
    found = report(cluster)
    assert (found.exit_status, found.problems) == (1, {"n1": State.SLOW, "n2": State.LOW})
    assert "A recent write took" in "".join(conclusions(found, ""))
    assert "39%" in rows(found)[2]
    assert "the disk of n1 is slow" in caplog.text
    assert "the disk of n2 is nearly full" in caplog.text
    await asyncio.sleep(20)
    assert "n1" not in report(cluster).problems


def test_a_store_works_without_statvfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.statvfs", Mock(side_effect=OSError))
    with closing(FileStorage.open(tmp_path, NodeId("n1"))) as store:
        store.load()  # loading writes a record
        assert store.space().total == 0


@pytest.mark.parametrize(
    ("shortfall", "shares"), [(-0.25, [0.0, 0.5, 1.0]), (0.25, [0.5, 1.0]), (0.75, [1.0]), (1.1, [])]
)
async def test_part_of_the_reserve_counts_as_free_space(
    cluster: Cluster, shortfall: float, shares: list[float]
) -> None:
    """REQUEST-9, PEER-21: The leader has free space itself, and judges the followers by the reserves that they
    report.
    """
    await cluster.start(3, Machines(), snapshot_every=None)
    await commit(cluster, [0, bytes(100_000)])
    await asyncio.sleep(3)
    leader = await cluster.leader()
    for name in cluster.systems.keys() - {leader}:
        await fall_short(cluster, name, shortfall)

    async def admitted(system: DistributedActorSystem) -> list[float]:
        disks = raft_host_of(system).disks
        return [share for share in (0.0, 0.5, 1.0) if disks.refusal(10, share) is None]

    assert await cluster.run_on(leader, admitted) == shares


async def fall_short(cluster: Cluster, name: str, share: float) -> None:
    """Let another program consume the fraction `share` of a node's disk reserve."""
    disks = raft_host_of(cluster.systems[name]).disks
    for _ in range(5):  # the margin depends on the size of the disk
        assert disks.space is not None
        margin = min(disks.space.margin, SIZE // 8)
        leave_free(cluster, name, disks.space.snapshot + disks.space.log + int(margin * (1 - share)))
        await asyncio.sleep(3)


async def test_leader_without_reserve_transfers_leadership_to_a_full_member_with_one(cluster: Cluster) -> None:
    """REQUEST-9: A lease needs only the reserve, which a majority still has."""
    system = await cluster.start(3, Machines(), snapshot_every=None)
    await commit(cluster, [0, bytes(100_000)])
    await asyncio.sleep(3)
    leader = await cluster.leader()
    for name in NAMES:
        await fall_short(cluster, name, 1.05 if name == leader else 0.1)
    async with system.lease("deleter", timeout=30):
        assert await cluster.leader() != leader


async def test_a_state_that_has_shrunk_is_compacted_although_its_last_snapshot_would_not_fit(
    cluster: Cluster,
) -> None:
    await cluster.start(3, Machines())
    await commit(cluster, ["state" * 40_000])
    await asyncio.sleep(1)
    for name in NAMES:
        await cluster.run_on(name, lambda each: each.create_snapshot())
    await commit(cluster, [FORGET])
    await asyncio.sleep(1)
    for name in NAMES:
        leave_free(cluster, name, 60_000)
    await asyncio.sleep(70)
    await commit(cluster, [1, bytes(20_000)])
