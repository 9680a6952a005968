"""The level raft executes all of the JavaScript node's Raft code."""

import pytest

from tests.support.commands import run_command


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.needs("node.js")
@pytest.mark.needs("strace")
@pytest.mark.timeout(1800)
def test_javascript_node_passes_the_level_raft_which_executes_all_of_its_raft_code() -> None:
    run_command("python -m tests.conformance.javascript_coverage -- --workers 2")
