"""Tests of the JavaScript node: its own vector and simulation tests, and a few conformance cases."""

import asyncio
import json
import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

import conformance
from casty.cli.node.services import Probe
from tests.cluster.harness import BOUND, CLUSTER, client, within
from tests.conformance.nodes import case_runner

FOLDER = Path(conformance.__file__).parent / "javascript"
OWN_SECONDS = 300
"""The timeout for the JavaScript node's own tests, which take a few seconds on an idle machine."""


pytestmark = [pytest.mark.processes, pytest.mark.needs("node.js")]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], str]:
    return case_runner(["node", str(FOLDER / "node.mjs")], tmp_path_factory.mktemp("javascript"))


@pytest.mark.slow
@pytest.mark.timeout(OWN_SECONDS + 20)
def test_javascript_node_passes_its_own_unit_tests() -> None:
    done = subprocess.run(
        ["node", "--test", "--test-reporter=tap"],
        cwd=FOLDER,
        capture_output=True,
        text=True,
        timeout=OWN_SECONDS,
    )
    assert done.returncode == 0, done.stdout[-10_000:] + done.stderr
    for title in ("valid vectors decode as they say", "3 servers, crashes and broken connections"):
        assert re.search(rf"^\s*ok \d+ - {title}", done.stdout, re.MULTILINE), f"{title!r} did not run"
    left_out = re.findall(r"^# (?:cancelled|skipped|todo) [1-9].*$", done.stdout, re.MULTILINE)
    assert left_out == [], "none of the node's own tests may be skipped"


@pytest.mark.slow
@pytest.mark.parametrize("id", ["F-01", "E-06", "R-22", "P-03", "K-06"])
def test_node_passes_the_required_cases(run: Callable[[str], str], id: str) -> None:
    assert run(id) == "PASS"


@pytest.mark.slow
@pytest.mark.parametrize(
    "id", [pytest.param("P-11", marks=pytest.mark.needs("strace")), "P-14", "P-15", "P-19", "C-28"]
)
def test_node_survives_damaged_and_lost_disks(run: Callable[[str], str], id: str) -> None:
    """The JavaScript node passes the cases for damaged and lost disks, which are outside the scripted layer."""
    assert run(id) == "PASS"


async def test_watches_work_between_the_implementations() -> None:
    """[WATCH-1] [KV-10] A Python node uses actors that live on the JavaScript node."""
    settings = {"CF_EXIT_ON_EOF": "1", "CF_CLUSTER": CLUSTER, "CF_N": "1", "CF_NODE_ID": "js"}
    process = await asyncio.create_subprocess_exec(
        *("node", str(FOLDER / "node.mjs")),
        env=os.environ | settings,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        ready = json.loads((await within(process.stdout.readline())).removeprefix(b"READY "))
        async with client(ready["listen"], node_id="py") as system:
            probes_of_js = await within(system.lookup("$probes"))
            await probes_of_js.ask({"op": "spawn", "name": "p", "value": ("x", 1)}, timeout=BOUND)
            probe = await within(system.lookup("p", Probe))
            assert await probe.ask({"op": "value"}, timeout=BOUND) == ("x", 1)
            end = asyncio.create_task(probe.terminated())
            await asyncio.sleep(0)
            await probe.send({"op": "stop"})
            assert (await within(end)).reason == "stopped"
    finally:
        process.stdin.close()
        await within(process.communicate())
