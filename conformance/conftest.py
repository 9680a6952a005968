"""Tells someone who runs `pytest conformance` how to run the suite. The suite itself never loads this file."""

import pytest


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
    """Name the suite's command if pytest has found no tests."""
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        terminalreporter.write_line(
            "The conformance suite has its own command, which takes the node to test:\n"
            "    ./tools/dev conformance run --level raft -- casty node"
        )
