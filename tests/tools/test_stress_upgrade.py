"""Tests of which revisions `python tools/stress upgrade` accepts, and of whether its checks can fail."""

import asyncio
import json
import os
import shutil
import subprocess
from contextlib import nullcontext
from pathlib import Path

import pytest

from stress import cli
from stress.nodes import CheckError
from stress.transfers.accounts import Statement
from stress.upgrade import forwarding, messages, revisions
from stress.upgrade import run as upgrade
from stress.upgrade.ledger import Ledger
from stress.upgrade.revisions import RevisionError, Version
from tests.support import ROOT

UNCONFIRMED_WARNING = "WARNING the connection with node n2 closed before that node confirmed the last 1 message"


def git(repository: Path, *arguments: str) -> str:
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    output = subprocess.check_output(["git", *identity, *arguments], cwd=repository, env=environment, text=True)
    return output.strip()


def commit(repository: Path, version: str, comment: str = "") -> str:
    (repository / revisions.VERSION_FILE).write_text(f'__version__ = "{version}"{comment}\n')
    git(repository, "add", ".")
    git(repository, "commit", "-m", version)
    return git(repository, "rev-parse", "HEAD")


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    path = tmp_path / "repository"
    (path / revisions.VERSION_FILE).parent.mkdir(parents=True)
    git(path, "init", "--quiet")
    return path


@pytest.mark.parametrize("version", [Version(1, 9, 0), Version(1, 10, 7), Version(1, 11, 0)], ids=str)
def test_the_same_and_adjacent_minor_versions_are_covered(version: Version) -> None:
    assert revisions.refusal(version, Version(1, 10, 1)) is None


@pytest.mark.parametrize(
    ("version", "checkout", "reason"),
    [
        (Version(1, 8, 0), Version(2, 0, 0, is_release=False, suffix=".dev0"), "adjacent minor version"),
        (Version(1, 0, 9), Version(1, 2, 0), "adjacent minor version"),
        (Version(1, 2, 0), Version(1, 0, 0), "adjacent minor version"),
        (Version(1, 0, 0), Version(2, 0, 0), "adjacent minor version"),
        (Version(1, 0, 0), Version(2, 1, 0), "adjacent minor version"),
    ],
    ids=str,
)
def test_other_versions_are_refused(version: Version, checkout: Version, reason: str) -> None:
    assert reason in str(revisions.refusal(version, checkout))


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["HEAD^"], "HEAD^ is Casty 1.8.0, but only the same or an adjacent minor version"),
        (["missing"], "missing is not a commit"),
        ([], "no release in the history can share a cluster with 2.0.0.dev0"),
    ],
)
def test_the_command_explains_a_refusal(
    repository: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    reason: str,
) -> None:
    commit(repository, "1.8.0")
    commit(repository, "2.0.0.dev0")
    monkeypatch.setattr(upgrade, "CHECKOUT", repository)
    with pytest.raises(SystemExit, match="2"):
        cli.parse(["upgrade", *arguments])
    assert reason in capsys.readouterr().err


def test_the_default_is_the_commit_that_set_the_newest_release(repository: Path) -> None:
    commit(repository, "1.0.0")
    release = commit(repository, "1.0.1")
    commit(repository, "1.0.1", "  # an edit that keeps the version")
    commit(repository, "1.1.0.dev0")
    assert revisions.newest_release(repository).commit == release


def test_the_start_of_a_shallow_clone_is_not_a_release(repository: Path, tmp_path: Path) -> None:
    commit(repository, "1.0.0")
    commit(repository, "1.0.0", "  # a later commit")
    git(tmp_path, "clone", "--depth=1", repository.as_uri(), "clone")
    with pytest.raises(RevisionError, match="git fetch --unshallow"):
        revisions.newest_release(tmp_path / "clone")


def test_an_uncommitted_change_makes_the_trees_differ(repository: Path, tmp_path: Path) -> None:
    commit(repository, "1.0.0")
    exported = tmp_path / "exported"
    revisions.export(repository, revisions.resolve(repository, "HEAD"), exported)
    assert not revisions.changed_modules(exported, repository)
    (repository / revisions.VERSION_FILE).write_text('__version__ = "1.0.1"\n')
    assert revisions.changed_modules(exported, repository) == {Path(revisions.VERSION_FILE)}


def test_the_audit_ignores_only_later_transfers(tmp_path: Path) -> None:
    lines = [[[1, 0, 1, 10, 0.0], [True, 1]], [[2, 0, 1, 5, 0.0], None]]
    (tmp_path / "client.transfers").write_text("".join(json.dumps(line) + "\n" for line in lines))
    (tmp_path / "client.charges").write_text("1 a\n2 b\n")
    steps = {("debit", 1): 1, ("timer", 1): 1, ("receipt", 1): 1, ("debit", 2): 1}
    statements: list[Statement] = [(85, steps), (110, {("credit", 1): 1})]
    ledger = Ledger(tmp_path)
    assert ledger.differences({1}, statements) == []
    assert ledger.differences({1, 2}, statements) == ["transfer 2 was never answered"]
    del steps["timer", 1]
    assert ledger.differences({1}, statements) == [
        "account 0: the timer of transfer 1 happened 0 times; expected 1"
    ]


@pytest.mark.extended
@pytest.mark.processes
def test_a_process_that_falls_back_to_the_installed_library_fails_the_run(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    with pytest.raises(CheckError, match=r"n1 must import Casty from .*empty, but imported"):
        asyncio.run(upgrade.run(tmp_path, tmp_path / "empty", ROOT))


@pytest.mark.slow
@pytest.mark.processes
def test_an_incompatible_change_fails_the_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A version that stores idempotency keys differently passes until its first node is upgraded."""
    planted = tmp_path / "planted"
    shutil.copytree(ROOT / "casty", planted / "casty", ignore=shutil.ignore_patterns("__pycache__"))
    module = planted / "casty/replicated/execution/idempotency.py"
    source = module.read_text()
    assert "idempotency_key(address, key)" in source
    module.write_text(source.replace("idempotency_key(address, key)", "idempotency_key(address, key + '!')"))
    with pytest.raises(CheckError, match=r"resent transfer \d+ with its idempotency key"):
        asyncio.run(upgrade.run(tmp_path, planted, ROOT))
    assert capsys.readouterr().out.endswith("upgrade n1\n")


def write_drill_files(folder: Path, files: dict[str, list[str]]) -> None:
    """Write the files of a drill in which n1 sent to n2 at the times 3, 5, 11, 13 and 15.

    `files` maps file names to their lines. By default, both nodes have sent a burst, and the rest is empty.
    """
    defaults: dict[str, list[str]] = {
        f"{node}.{kind}": [] for node in ("n1", "n2") for kind in (*messages.KINDS, "log")
    }
    defaults["n1.sent"] = list_messages(3, 5, 11, 13, 15)
    defaults["n1.burst"] = list_messages(15)
    defaults["n2.burst"] = ["n2 n1 15 0"]
    for name, lines in (defaults | files).items():
        (folder / name).write_text("".join(f"{line}\n" for line in lines))


def list_messages(*times: int) -> list[str]:
    """Return the lines that record messages which n1 sent to n2 at these times."""
    return [f"n1 n2 {time} 0" for time in times]


@pytest.mark.parametrize(
    ("handled", "dead", "problem"),
    [
        ([5, 11, 13, 15], [], None),
        ([5, 11], [13, 15], None),
        ([5, 11, 13], [], r"n1 to n2 \(sent at 15.0\) was neither handled nor became a dead letter"),
        ([5, 13], [], r"11.0\) was neither handled nor became a dead letter \(2 lost in all\)"),
        ([5, 5, 11, 13, 15], [], r"5.0\) was handled or became a dead letter 2 times"),
    ],
)
def test_a_message_is_handled_once_or_becomes_a_dead_letter(
    tmp_path: Path, handled: list[int], dead: list[int], problem: str | None
) -> None:
    """Messages are identified by the time at which they were sent. The upgrade finishes at the time 10.

    The sender's warning about an unconfirmed message excuses no loss.
    """
    files = {
        "n2.handled": list_messages(*handled),
        "n1.dead": list_messages(*dead),
        "n1.log": [f"16 {UNCONFIRMED_WARNING}"],
    }
    write_drill_files(tmp_path, files)

    with pytest.raises(CheckError, match=problem) if problem else nullcontext():
        messages.audit(tmp_path, ["n1", "n2"], upgraded_at=10.0)


def test_every_node_must_send_a_burst_after_the_upgrade(tmp_path: Path) -> None:
    write_drill_files(tmp_path, {"n2.handled": list_messages(11, 13, 15), "n1.burst": list_messages(5)})

    with pytest.raises(CheckError, match="n1 sent no complete burst"):
        messages.audit(tmp_path, ["n1", "n2"], upgraded_at=10.0)


def test_only_recent_messages_count_as_deliveries(tmp_path: Path) -> None:
    (tmp_path / "n1.handled").write_text("n2 n1 11 0\n")
    (tmp_path / "n2.handled").write_text("n1 n2 9 0\nn1 n2 1")

    assert messages.list_missing_deliveries(tmp_path, ["n1", "n2"], since=10.0) == ["n1 to n2"]


@pytest.mark.parametrize(
    ("applied", "error"),
    [
        ([0, 1], "applied command 1, which was refused as not executed"),
        ([0, 2], "applied command 2, which was refused as not executed"),
        ([0, 3, 3], "applied command 3 2 times"),
    ],
)
def test_a_forwarded_command_is_applied_only_as_its_call_reported(applied: list[int], error: str) -> None:
    outcomes: dict[int, forwarding.Outcome] = {
        0: "committed",
        1: "not executed",
        2: "not executed",
        3: "unknown",
    }
    assert forwarding.list_missing(outcomes, []) == [0]
    forwarding.audit("n1", outcomes, [0, 3])
    with pytest.raises(CheckError, match=error):
        forwarding.audit("n1", outcomes, applied)
