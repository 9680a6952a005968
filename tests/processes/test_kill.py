"""No client loses a write when nodes fail under load, all at once or during a membership change.

`python tools/stress transfers` runs the same checks with random faults, for as long as you like.
"""

from pathlib import Path

import pytest

from stress.transfers.plan import FIRST, Fault, Round
from stress.transfers.run import run as run_plan
from tests.support import SEEDS_FACTOR, run

NEW = frozenset({"n1", "n2", "n4"})


@pytest.mark.extended
@pytest.mark.processes
def test_no_acknowledged_command_is_lost_when_all_nodes_are_killed(tmp_path: Path) -> None:
    """PERSIST-1, COMMIT-3, COMMIT-4: An acknowledged command survives SIGKILL of all nodes at once."""
    moments = (0.3, 0.1)[:SEEDS_FACTOR]
    plan = [Round(FIRST, down=FIRST, after=after, has_majority=False) for after in moments]
    run(run_plan(tmp_path, plan), timeout=200)


@pytest.mark.slow
@pytest.mark.processes
def test_no_acknowledged_command_is_lost_when_members_change_and_die(tmp_path: Path) -> None:
    """MEMBERS-8, MEMBERS-9: Commands survive a lost disk, and a kill during the replacement of a machine."""
    lost_disk = Round(FIRST, add=frozenset({"n3"}), wiped=frozenset({"n3"}))
    other_machine = Round(
        NEW, add=frozenset({"n4"}), remove=frozenset({"n3"}), leader="n1", down=frozenset({"n1"}), after=0.1
    )
    run(run_plan(tmp_path, [lost_disk, other_machine]), timeout=200)


@pytest.mark.slow
@pytest.mark.processes
def test_no_client_reads_stale_data_when_the_leader_is_suspended_or_cut_off(tmp_path: Path) -> None:
    """READ-1, SESSION-2: A deposed leader that comes back with pending requests gives no stale replies."""
    one = frozenset({"n1"})
    plan = [
        Round(FIRST, leader="n1", fault=fault, down=one, after=1.0) for fault in (Fault.PAUSE, Fault.DEAFEN)
    ]
    run(run_plan(tmp_path, plan), timeout=200)
