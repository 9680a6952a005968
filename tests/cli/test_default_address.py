"""Tests when a `casty` command without an address tries the local `casty dev` cluster instead of failing."""

import asyncio
import shlex
import sys
from pathlib import Path

import pytest

from casty.cli.exit_status import EXIT_USAGE
from casty.cli.main import main
from tests.processes.nodes import ALONE, node


@pytest.mark.parametrize(
    ("line", "is_terminal"),
    [
        ("status", False),
        ("actors list", False),
        ("status ''", True),
        ("status --seeds ''", True),
        ("status --cluster shop", True),
        ("status --restarted n1", True),
        ("actors delete cart/a", True),
        ("actors set cart/a total 1", True),
        ("actors migrate cart", True),
        ("actors pause", True),
        ("actors resume", True),
        ("actors outbox --retry d1", True),
        ("actors outbox --drop ''", True),
        ("actors outbox --retry-all", True),
        ("actors outbox --drop-all", True),
        ("actors jobs --cancel j1", True),
        ("actors jobs --retry d1", True),
        ("actors jobs --drop d1", True),
        ("actors jobs --retry-all shop:Charge", True),
        ("actors jobs --drop-all shop:Charge", True),
        ("actors leases --break report", True),
        ("actors leases --break-singleton report", True),
        ("members remove n1", True),
    ],
)
def test_scripts_and_changes_need_an_address(
    line: str, is_terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    assert main(shlex.split(line)) == EXIT_USAGE
    assert "no cluster address given" in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.processes
async def test_a_terminal_gets_the_development_cluster_and_is_told_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with node(tmp_path, *ALONE) as n1:
        await n1.ready()
        monkeypatch.setattr("casty.cli.admin.run.DEV_PORTS", (int(n1.listen.rpartition(":")[2]),))
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        assert await asyncio.to_thread(main, ["actors", "list"]) == 0
        out, err = capsys.readouterr()
        assert out == "No replicated actors are stored yet.\n"
        assert "trying `casty dev`" in err
        for action in ("top", "outbox", "jobs", "leases"):
            assert await asyncio.to_thread(main, ["actors", action]) == 0
            assert "trying `casty dev`" in capsys.readouterr().err
