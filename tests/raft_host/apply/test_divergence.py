"""Tests that a member reports a command on which its apply callback raised, but another member's did not."""

from __future__ import annotations

import asyncio
import contextlib
import json
from pathlib import Path
from typing import Any

import pytest

from casty import ApplyError, DistributedActorSystem
from casty.base import _protocol as p
from casty.metrics import Collector
from casty.monitoring.diagnosis import conclusions
from casty.monitoring.redaction import redact_report
from casty.monitoring.survey import survey
from casty.raft.types import NodeId
from casty.raft_host.apply.errors import REMEMBERED_ERRORS_MAX, ApplyErrors, ErrorReport
from casty.raft_host.calls.read_barriers import LogService
from casty.testing import Cluster
from casty.types import LogPosition
from tests.cluster import harness
from tests.cluster.inside import node_parts
from tests.monitoring.scraping import scrape


class Names:
    """A state machine that rejects duplicate names. It also fails on the first attempt to add `fails_on`."""

    def __init__(self, system: DistributedActorSystem, fails_on: str = "") -> None:
        self.names: list[str] = []
        self.fails_on = fails_on
        system.set_apply_callback(self.apply)
        system.set_snapshot_callbacks(lambda: json.dumps(self.names).encode(), self.restore)

    def apply(self, name: str) -> None:
        if name == self.fails_on:
            self.fails_on = ""
            raise RuntimeError("the store is out of memory")
        if name in self.names:
            raise ValueError("the name is taken")
        self.names.append(name)

    def restore(self, data: bytes) -> None:
        self.names = json.loads(data)


async def append_all(leader: DistributedActorSystem, names: str) -> None:
    for name in names:
        with contextlib.suppress(ApplyError):
            assert await leader.append_command(name)


async def reported_members(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Give the members time to compare their errors, and return those that have logged a divergence."""
    await asyncio.sleep(3)
    return [line.split()[0] for line in caplog.messages if "may have diverged" in line]


@pytest.mark.extended
async def test_only_the_member_that_missed_a_command_is_reported_and_a_new_disk_repairs_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """COMMIT-11: The member later accepts a duplicate, on which the healthy members raise."""
    async with harness.cluster(3, each=harness.durable(tmp_path)) as nodes:
        leader = await harness.leader_of(nodes)
        faulty, healthy = harness.others(nodes, leader)
        Names(leader)
        Names(healthy)
        Names(faulty, fails_on="b")
        await asyncio.sleep(1)
        await append_all(leader, "aa")
        assert await reported_members(caplog) == []

        await append_all(leader, "b")
        missed_index = leader.commit_index
        await append_all(leader, "cb")
        assert await reported_members(caplog) == [faulty.node_id]
        assert [scrape(Collector(each))["node_diverged"] for each in (leader, healthy, faulty)] == [0, 0, 1]
        assert faulty.health().is_ready
        report = redact_report(await survey(node_parts(leader)))
        assert report.problems == {faulty.node_id: "may have diverged"}
        assert f"entry {missed_index}, which n" in " ".join(conclusions(report, ""))
        assert report.can_continue_deploy(str(healthy.node_id))

        for each in nodes:
            assert await each.create_snapshot()
        await faulty.shutdown()
        repaired = harness.node(
            leader, node_id=faulty.node_id, persistence_dir=tmp_path / "new", join_only=True
        )
        state = Names(repaired)
        async with repaired:
            await harness.meshed(leader, healthy, repaired)
            await leader.change_members(add=[str(repaired.node_id)])
            await repaired.wait_ready(10)
            assert state.names == ["a", "b", "c"]
            assert await reported_members(caplog) == [faulty.node_id]
            assert (await survey(node_parts(leader))).problems == {}


@pytest.mark.extended
@pytest.mark.parametrize("rejections", [2, 60], ids=["log", "snapshot"])
async def test_members_that_ignore_replayed_commands_cause_no_report(
    rejections: int, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """COMMIT-11: A member does not claim to have accepted commands from before its start, or in a snapshot."""
    applied: dict[str, int] = {}

    def setup(system: DistributedActorSystem) -> None:
        def apply(name: str, at: LogPosition) -> None:
            if at.index > applied.get(str(system.node_id), 0):
                applied[str(system.node_id)] = at.index
                raise ValueError("sold out")

        system.set_apply_callback(apply)
        system.set_snapshot_callbacks(bytes, lambda data: None)

    await cluster.start(3, setup, snapshot_every=20, kept_entries=0)
    leader = await cluster.leader()
    late, restarted = sorted(cluster.systems.keys() - {leader})
    await cluster.kill(late)
    await cluster.run_on(leader, lambda system: append_all(system, "a" * rejections))
    await cluster.kill(restarted)
    await cluster.restart(restarted)
    await cluster.restart(late)
    assert await reported_members(caplog) == []


@pytest.mark.extended
async def test_a_member_that_loses_its_log_but_keeps_its_store_causes_no_report(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """COMMIT-11: The member receives the old commands again, and ignores even the rejected ones."""
    applied: dict[str, int] = {}

    def setup(system: DistributedActorSystem) -> None:
        def apply(name: str, at: LogPosition) -> None:
            if at.index > applied.get(str(system.node_id), 0):
                applied[str(system.node_id)] = at.index
                raise ValueError("sold out")

        system.set_apply_callback(apply)

    await cluster.start(3, setup, persistence_dir=None)
    for _ in range(3):
        leader = await cluster.leader()
        await cluster.run_on(leader, lambda system: append_all(system, "a"))
        await asyncio.sleep(0.1)
        await cluster.restart(min(cluster.systems.keys() - {leader}))
        await asyncio.sleep(10.3)  # so that each restart falls at another point between two comparisons
    assert await reported_members(caplog) == []


@pytest.mark.extended
@pytest.mark.parametrize(
    "answer",
    [{"code": "invalid", "text": "unknown op"}, ["garbage"], {"after": 0, "last": 1 << 60, "raised": []}],
    ids=["older release", "malformed", "beyond the request"],
)
async def test_peer_without_a_valid_answer_is_asked_once_and_only_after_an_error(
    answer: object, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """COMMIT-11."""
    requests: list[object] = []

    async def receive(service: LogService, msg: object, ctx: Any) -> None:
        requests.append(msg)
        ctx.reply(answer)

    monkeypatch.setattr(LogService, "receive", receive)
    async with harness.cluster(2) as nodes:
        for each in nodes:
            Names(each)
        await asyncio.sleep(1)
        leader = await harness.leader_of(nodes)
        for expected_requests in (0, 2, 2):
            await append_all(leader, "a")
            assert await reported_members(caplog) == []
            assert len(requests) == expected_requests


@pytest.mark.parametrize(
    "change",
    [
        {"after": 4},
        {"after": 10},
        {"after": None},
        {"last": 10},
        {"last": 9.0},
        {"raised": None},
        {"raised": [5]},
        {"raised": [10]},
        {"raised": [[7]]},
        {"raised": [7] * (p.APPLY_ERRORS_MAX + 1)},
    ],
)
def test_invalid_report_is_ignored(change: dict[str, Any]) -> None:
    """COMMIT-11."""
    valid = {"after": 5, "last": 9, "raised": [7]}
    assert ErrorReport.parse(valid, 5, 9) == (5, 9, [7])
    assert ErrorReport.parse(valid | change, 5, 9) is None


def test_forgotten_errors_and_truncated_reports_are_not_differences() -> None:
    """COMMIT-11: Both members reject every command, except that the peer applies the last one."""
    last = REMEMBERED_ERRORS_MAX + 100
    here = ApplyErrors(lambda: False)
    there = ApplyErrors(lambda: False)
    for index in range(1, last):
        here.record(index, ApplyError())
        there.record(index, ApplyError())
    here.record(last, ApplyError())

    report = there.report(0, last)
    assert (report.after, len(report.raised)) == (99, p.APPLY_ERRORS_MAX)
    while here.compare(NodeId("n2"), report):
        assert report.last < last
        report = there.report(report.last, last)
    assert here.divergence == (last, "n2")
