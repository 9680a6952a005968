"""`casty members` and `casty transfer-leadership` look at the cluster before they change it."""

import io

import pytest

from casty import ChangeRefusedError
from casty.cli.admin.members import change_members, loss_of_tolerance, transfer
from casty.cli.admin.status import fetch_report
from casty.cli.arguments import parse
from casty.monitoring.report import Report
from casty.testing import Cluster
from casty.testing.virtual_time import ADDRESS
from tests.cli.statuses import cluster


@pytest.mark.parametrize(
    ("running", "away", "leaving", "afterwards"),
    [
        ("n1 n2 n3", "", "n3", "2 of 2 voters and needs 2: none may fail"),
        ("n1 n2", "n3", "n3", "2 of 2 voters and needs 2: none may fail"),  # n3 might have come back.
        ("n1 n2", "n3", "n2", "1 of 2 voters and needs 2: it cannot accept writes"),
        ("n1 n2 n3 n4 n5", "n6", "n4 n5", "3 of 4 voters and needs 3: none may fail"),
        ("n1 n2 n3 n4", "", "n4", None),
        ("n1 n2 n3", "n4", "n4", None),
        ("n1 n2 n3", "", "a-learner", None),
    ],
)
def test_removing_voters_warns_about_the_remaining_fault_tolerance(
    running: str, away: str, leaving: str, afterwards: str | None
) -> None:
    report = Report(cluster(*running.split(), members=None, **dict.fromkeys(away.split())))
    expected = afterwards and f"This lowers the fault tolerance. Afterwards the cluster has {afterwards}."
    assert loss_of_tolerance(report, leaving.split()) == expected


@pytest.mark.parametrize(
    ("line", "typed", "voters"),
    [("remove n3", "", 3), ("demote n3", "no\n", 3), ("remove n3", "yes\n", 2), ("demote n3 --yes", "", 2)],
)
async def test_removing_a_voter_requires_confirmation(
    virtual_time: None, line: str, typed: str, voters: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    arguments = parse(["members", *line.split()])
    arguments.options = ""

    system = await Cluster().start(3)
    if voters == 3:
        with pytest.raises(ChangeRefusedError, match="not confirmed"):
            await change_members(system, arguments)
    else:
        await change_members(system, arguments)
    assert (await fetch_report(system)).voters[1] == voters


@pytest.mark.extended
async def test_a_command_that_cannot_reach_the_leader_says_that_nothing_was_done(virtual_time: None) -> None:
    nodes = Cluster()
    system = await nodes.start(3)
    await system.transfer_leadership("n1")
    nodes.computers.network.cut(ADDRESS, nodes.computers.hosts[0].address)
    with pytest.raises(ChangeRefusedError, match="cannot reach the leader, n1"):
        await transfer(system, parse(["transfer-leadership", "n2"]))
