"""The commands explain a halted member, and let an operator roll out its fix: full nodes in virtual time."""

import asyncio
from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest

from casty import CommitUncertainError, DistributedActorSystem, StoreFullError
from casty.cli.admin.backup import back_up
from casty.cli.admin.status import fetch_report, format_report, show_status, wait_for_restart
from casty.cli.arguments import parse
from casty.monitoring.report import State
from casty.monitoring.survey import ask_member
from casty.testing import Cluster
from casty.types import LogPosition
from tests.cli.test_running_backup import NEW, states_in_backup
from tests.cluster.inside import node_parts
from tests.raft_host.harness import Members, Notes, Values, commit

pytestmark = pytest.mark.extended


class Buggy(Values):
    async def apply(self, command: Any, at: LogPosition) -> None:
        if command == "bad":
            raise KeyError("amount")
        await super().apply(command, at)


async def halt_all(cluster: Cluster, **options: Any) -> DistributedActorSystem:
    """Start three members, halt them at the same command, and return a non-member node."""
    system = await cluster.start(3, Members(Buggy), **options)
    await commit(cluster, "good")
    with pytest.raises(CommitUncertainError):
        await commit(cluster, "bad")
    await asyncio.sleep(10)
    return system


async def roll_out_fix(cluster: Cluster, system: DistributedActorSystem) -> Members:
    fixed = Members()
    for node_id in ("n1", "n2", "n3"):
        await cluster.stop(node_id)
        await cluster.restart(node_id, fixed)
        async with asyncio.timeout(30):
            assert (await wait_for_restart(system, node_id, "")).can_continue_deploy(node_id)
    return fixed


async def test_status_names_the_entry_the_exception_and_the_remedies(cluster: Cluster) -> None:
    system = await halt_all(cluster)
    await system.ref("notes/a", Notes).ask("still works")
    report = await fetch_report(system)
    text = format_report(report, "")
    entry = report.raft_fields("n1")["applied"] + 1
    assert (report.exit_status, {*report.problems.values()}) == (1, {State.APPLY_BLOCKED})
    assert text.count(f"n1, n2, n3: Entry {entry} ") == text.count("KeyError('amount')") == 1
    assert f"--skip-entries {entry}:" in text
    assert "cannot accept writes" not in text


async def test_a_rolling_fix_passes_each_step_while_the_other_members_are_halted(cluster: Cluster) -> None:
    system = await halt_all(cluster)
    fixed = await roll_out_fix(cluster, system)
    assert [values.seen for values in fixed.values()] == [["good", "bad"]] * 3
    assert (await fetch_report(system)).exit_status == 0


async def test_a_rolling_fix_passes_after_the_halted_members_have_filled_their_stores(cluster: Cluster) -> None:
    system = await halt_all(cluster, max_store_size=4 << 20)

    async def fill() -> None:
        for number in range(100):
            await system.ref(f"notes/{number}", Notes).ask("x" * 100_000)

    with pytest.raises(StoreFullError):
        await fill()
    await roll_out_fix(cluster, system)
    await fill()


async def test_a_deploy_stops_at_a_member_that_halts_and_backups_avoid_it(
    cluster: Cluster, tmp_path: Path
) -> None:
    system = await cluster.start(3, Members())
    await commit(cluster, "bad")
    await cluster.stop("n1")
    restart = asyncio.create_task(cluster.restart("n1", Members(Buggy)))
    report = await wait_for_restart(system, "n1", "")
    await asyncio.gather(restart, return_exceptions=True)  # it fails, because n1 never becomes ready
    assert (report.can_continue_deploy("n1"), report.problems) == (False, {"n1": State.APPLY_BLOCKED})
    assert "KeyError('amount')" in (await ask_member(node_parts(system), "n1", NEW, 60))["reason"]
    assert await states_in_backup(system, tmp_path / "backup") == (b"", ["bad"])


async def test_a_deploy_gives_up_on_a_member_that_stays_down_while_the_others_write(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    system = await cluster.start(3, Members())
    await cluster.stop("n3")
    arguments = parse(["status", "--restarted", "n3", "--timeout", "12"])
    arguments.options = ""
    waiting = asyncio.create_task(show_status(system, arguments))
    clock = asyncio.get_running_loop().time
    began = clock()
    while not waiting.done() and clock() < began + 60:
        await commit(cluster, "good")
        await asyncio.sleep(0.5)
    assert waiting.result() == 1
    assert 12 <= clock() - began < 20
    assert "stop the deploy: n3 has not answered for 12 s" in capsys.readouterr().err


class Slow(Values):
    async def apply(self, command: Any, at: LogPosition) -> None:
        await asyncio.sleep(1)
        await super().apply(command, at)


async def test_a_deploy_waits_beyond_its_timeout_for_a_member_that_is_catching_up(cluster: Cluster) -> None:
    system = await cluster.start(3, Members())
    for number in range(25):
        await commit(cluster, number)
    await cluster.stop("n3")
    slow = Members(Slow)
    restart = asyncio.create_task(cluster.restart("n3", slow))
    assert (await wait_for_restart(system, "n3", "", 8)).can_continue_deploy("n3")
    assert len(slow["n3"].seen) == 25
    await restart


async def test_no_backup_is_made_while_all_members_are_halted(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    system = await halt_all(cluster)
    assert await back_up(system, Namespace(file=str(tmp_path / "backup"))) == 1
    assert "n1, n2, n3 cannot apply the log, so a backup would lack" in capsys.readouterr().err
    assert not (tmp_path / "backup").exists()
