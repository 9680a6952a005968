"""Tests that run the README's program, and others that a new user writes first, as scripts."""

import asyncio
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import casty
from tests.examples.programs import BANK, BANK_CLIENT, BANK_CLUSTER, HELLO
from tests.examples.terminal import FREE_PORTS, KILLED, output_of, running
from tests.project.documents import BLOCK, README, blocks
from tests.support import DOCS, ROOT

pytestmark = pytest.mark.processes

PROGRAMS = blocks(README)

STATUS_WHEN_KILLED = 15 if sys.platform == "win32" else -9

# Crashes as soon as the program prints its reply, so that no graceful shutdown can save anything.
KILL_AT_PRINT = """
import psutil, runpy

def print_and_crash(reply):
    print(reply, flush=True)
    psutil.Process().kill()

runpy.run_path("bank.py", {"print": print_and_crash}, "__main__")
"""


def test_every_program_is_tested() -> None:
    assert [name for name, _, _ in BLOCK.findall(README)] == ["raft"]


def test_no_code_block_scrolls_sideways() -> None:
    code = "".join(re.findall(r"^```\w+\n(.*?)^```", README, re.DOTALL | re.MULTILINE))
    assert code
    assert [line for line in code.splitlines() if len(line) > 88] == []


def test_home_page_and_package_describe_casty_as_the_readme_does() -> None:
    opening = " ".join(README.split("\n\n")[1].split())
    home_page = (DOCS / "index.md").read_text(encoding="utf-8")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert " ".join(home_page.split()).startswith(f"# Casty {opening}")
    assert " ".join((casty.__doc__ or "").split()).startswith(opening)
    assert project["description"].lower() in opening.lower()
    (status,) = [name for name in project["classifiers"] if name.startswith("Development Status")]
    assert f"is in {status.split()[-1].lower()}" in README


async def test_local_actor_prints_its_greeting(tmp_path: Path) -> None:
    (tmp_path / "hello.py").write_text(HELLO)
    assert await output_of("python hello.py", tmp_path) == "Hello, world!"


@pytest.mark.slow
async def test_every_node_applies_the_command_and_replays_it_after_a_restart(tmp_path: Path) -> None:
    (tmp_path / "nodes.py").write_text(PROGRAMS["raft"][0])
    (quoted,) = re.findall(r"`n2 (applied [^`]+)`", README)
    applied = [f"{node} {quoted}" for node in ("n1", "n2", "n3")]
    for runs in (1, 2):
        output = await output_of("python nodes.py", tmp_path)
        total = f"the total is {42 * runs}"
        assert sorted(output.splitlines()) == sorted(["Hello, cluster!", total, *applied * runs])
    assert total in README


async def test_replicated_actor_keeps_its_state_across_sigkill(tmp_path: Path) -> None:
    """[ACTOR-98]"""
    (tmp_path / "bank.py").write_text(BANK)
    crashed = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", KILL_AT_PRINT], cwd=tmp_path, capture_output=True, text=True
    )
    errors = crashed.stderr
    assert (crashed.stdout, errors, crashed.returncode) == ("50\n", "", STATUS_WHEN_KILLED)
    assert await output_of("python bank.py", tmp_path) == "100"


@pytest.mark.platforms("linux", "darwin", reason="types into a pseudoterminal")
async def test_cluster_keeps_its_state_when_the_leader_is_killed(tmp_path: Path) -> None:
    (tmp_path / "bank.py").write_text(BANK)
    async with running([*BANK_CLUSTER, *FREE_PORTS], tmp_path) as dev:
        seeds = (await dev.wait_for_line(r"CASTY_SEEDS=(\S+)"))[1].split(",")
        client = re.sub(r'\["127.*?\]', repr(seeds), BANK_CLIENT)
        (tmp_path / "client.py").write_text(client)
        assert await output_of("python client.py", tmp_path) == "50"
        dev.type("kill")
        await dev.wait_for_line(KILLED)
        assert await output_of("python client.py", tmp_path) == "100"
