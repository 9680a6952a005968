"""The conformance suite accepts our nodes, and finds the known bugs of other implementations."""

import json
import os
import re
import shlex
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from conformance.case import Layer
from conformance.cases import load
from conformance.suite.probe import describe
from tests.mutants import suite, tutorial
from tests.mutants.table import SUITE, TUTORIAL, find
from tests.support import ROOT
from tests.support.commands import run_command

JAVASCRIPT = shlex.join(suite.REFERENCE)
MINIMAL = "python conformance/minimal/node.py"
LIBRARIES = "conformance/adapters/libraries"
CORE = f"python {LIBRARIES}/casty_core.py"
JOURNAL = f"python {LIBRARIES}/pysyncobj_journal.py"
ETCD = "conformance/adapters/etcd.py"

NO_SKIPS = "--no-unexpected-skips"
"""The option for a node that has every capability. At the level raft, a node can skip only optional cases."""
REFERENCE = f"--reference {shlex.quote(JAVASCRIPT)}"
STRICT_CASTY = f"{NO_SKIPS} --strict {REFERENCE} -- casty node --event-loop asyncio"
"""The other runs of `casty node` use uvloop."""

AS_NOBODY = "setpriv --regid=65534 --clear-groups unshare --map-user=65534 --map-group=65534"
"""A command prefix with which root runs a program as the user nobody, without capabilities.

The user id changes only inside a user namespace, so the program can still read a checkout or a Python in root's
home directory. The group really changes, because `mount` behaves differently for any owner but root:root.
"""

type Run = Callable[..., str]

pytestmark = [pytest.mark.extended, pytest.mark.timeout(7200)]
needs_faults = pytest.mark.needs("strace", "namespaces", "faketime", "tmpfs", "prlimit", "node.js")


def quick(name: str, *values: str) -> object:
    return pytest.param(*values, id=name)


def slow(name: str, *values: str) -> object:
    return pytest.param(*values, id=name, marks=pytest.mark.slow)


@pytest.fixture
def run_suite(tmp_path: Path) -> Run:
    """Run the suite with a fixed seed, so that a commit fails only because of its own changes."""

    def run(arguments: str, *, prefix: str = "", **options: object) -> str:
        results = shlex.quote(str(tmp_path / "results"))
        report = run_command(f"{prefix} conformance run --seed ci --out {results} {arguments}", **options)
        return " ".join(report.split())

    return run


def write_tutorial_node(folder: Path, design: str = "") -> str:
    """Write the tutorial's node, or a correct variant of it, and return its command."""
    return shlex.join(["python", str(tutorial.write_node(folder, find(TUTORIAL, design) if design else None))])


def build_go_adapter(folder: Path, name: str) -> str:
    """Build an adapter against Debian's copy of its library, and return its command."""
    tags = "faketime" if name == "hashicorp" else ""
    variables = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "CGO_ENABLED": "0"}
    run_command(f"go build -tags={tags} -o", folder / name, f"./{LIBRARIES}/{name}", **variables)
    return shlex.quote(str(folder / name))


@pytest.mark.alone
@needs_faults
@pytest.mark.parametrize(
    "arguments",
    [
        quick("casty-scripted", f"--layer scripted --model-seconds 6 --workers 6 {STRICT_CASTY}"),
        quick("casty-disk", f"--layer disk --level raft --workers 6 {STRICT_CASTY}"),
        slow("casty-strict", f"--workers 3 {STRICT_CASTY}"),
        slow("casty-raft", "--level raft --workers 3 -- casty node"),
        slow("casty-store", f"{NO_SKIPS} --profile store --strict -- conformance/adapters/casty.py"),
        slow("minimal-core", f"--level core --workers 3 -- {MINIMAL}"),
        slow("minimal-raft", f"--level raft --workers 2 -- {MINIMAL}"),
        slow("mixed-clusters", f"{NO_SKIPS} C-24 C-27 --workers 2 --reference 'casty node' -- {JAVASCRIPT}"),
        slow(
            "javascript-baseline",
            f"{NO_SKIPS} --layer scripted --workers 2 --expect conformance/javascript/baseline.toml"
            f" --reference 'casty node' -- {JAVASCRIPT}",
        ),
    ],
)
def test_the_node_passes(arguments: str, run_suite: Run) -> None:
    run_suite(arguments)


@pytest.mark.needs("node.js")
def test_the_javascript_baseline_lists_each_case_that_needs_another_capability() -> None:
    declared = describe(suite.REFERENCE, scale=8).caps
    skipped = {id for id, it in load().items() if it.layer is Layer.SCRIPTED and it.capabilities - {*declared}}
    assert skipped <= tomllib.loads((ROOT / "conformance/javascript/baseline.toml").read_text())["skip"].keys()


@pytest.mark.alone
@needs_faults
@pytest.mark.parametrize(
    ("design", "options"),
    [
        quick("rpc-style", "rpc-style", f"{NO_SKIPS} E-19 E-20 E-55 R-16 R-19 R-68"),
        *(slow(f"whole-{design or 'node'}", design, "") for design in ("", "rpc-style", "library-style")),
    ],
)
def test_the_node_of_the_tutorial_passes(design: str, options: str, run_suite: Run, tmp_path: Path) -> None:
    """The quick cases are sensitive to a node's design."""
    run_suite(f"--level raft --workers 3 {options} -- {write_tutorial_node(tmp_path, design)}")


@pytest.mark.alone
@needs_faults
@pytest.mark.parametrize(
    "options",
    [quick("sensitive", "R-16 R-38 R-67 S-10 Q-21 Q-29 Z-02 Z-03 --model-seconds 6"), slow("all", REFERENCE)],
)
def test_casty_with_other_legal_choices_passes(options: str, run_suite: Run, tmp_path: Path) -> None:
    node = suite.build_casty_node(find(SUITE, "benign-other-raft"), tmp_path)
    run_suite(f"{NO_SKIPS} --level core --workers 3 {options} -- {shlex.join(node.command)}")


@pytest.mark.alone
@needs_faults
def test_the_suite_needs_no_root_and_nothing_beyond_figure_2(run_suite: Run, tmp_path: Path) -> None:
    """The first two cases mount a disk and limit a node's resources."""
    prefix = AS_NOBODY if os.geteuid() == 0 else ""
    run_suite(f"{NO_SKIPS} P-12 X-09 --workers 2 -- {MINIMAL}", prefix=prefix)
    node = write_tutorial_node(tmp_path, "figure-2-only")
    run_suite(f"--level raft --model-seconds 3 --workers 6 --preload asyncio,msgpack -- {node}", prefix=prefix)


@pytest.mark.slow
@pytest.mark.alone
@needs_faults
@pytest.mark.needs("etcd")
def test_etcd_passes_but_loses_a_write_if_it_does_not_sync(run_suite: Run) -> None:
    run_suite(f"{NO_SKIPS} --profile store --strict -- {ETCD}")
    report = run_suite(f"--profile store power-cut -- {ETCD} --unsafe-no-fsync", statuses=(1,))
    assert "an acknowledged write is lost" in report


@pytest.mark.slow
@pytest.mark.alone
@needs_faults
@pytest.mark.needs("go")
def test_hashicorp_raft_is_safe_only_with_its_known_bugs_masked(run_suite: Run, tmp_path: Path) -> None:
    """Its known bugs are a stale commit (R-65) and a torn vote (P-77)."""
    node = build_go_adapter(tmp_path, "hashicorp_node")
    report = run_suite(f"--level raft R-65 P-77 --workers 2 -- {node}", statuses=(1,))
    assert "does not conform: FAIL P-77 R-65" in report
    baseline = f"{LIBRARIES}/hashicorp_node/baseline.toml"
    run_suite(f"--level raft --workers 2 --expect {baseline} -- {node} -mask-known-bugs")
    # The exit status is not enough, because a failure that the baseline expects may count against a property.
    rows = json.loads((tmp_path / "results/results.json").read_bytes())["safety"]
    assert {row["verdict"] for row in rows} == {"PASS"}


@pytest.mark.parametrize(
    "arguments",
    [
        # Only about one trial of B-01 or B-02 in 50 ends with a recovery that is difficult.
        quick("casty-faults", f"B-01 B-02 --trials 120 -- {CORE}"),
        quick("casty-others", f"B-03 B-04 B-05 --trials 12 -- {CORE}"),
        slow("casty-seed-1", f"--seed 1 -- {CORE}"),
        slow("casty-seed-2", f"--seed 2 -- {CORE}"),
        slow("pysyncobj-baseline", f"--expect {LIBRARIES}/pysyncobj_baseline.toml -- {JOURNAL}"),
        # This shows that the suite accepts a library that acts only on ticks.
        slow("pysyncobj-large-batches", f"B-01 B-02 B-04 B-05 --trials 50 -- {JOURNAL} --large-batches"),
    ],
)
def test_the_library_passes(arguments: str, run_suite: Run) -> None:
    run_suite(f"{NO_SKIPS} --profile library --workers 1 {arguments}")


@pytest.mark.slow
def test_the_library_profile_accepts_each_legitimate_design_in_300_trials() -> None:
    command = f"python -m pytest -p no:cacheprovider {NO_SKIPS} tests/conformance/test_library_designs.py"
    run_command(command, CASTY_TEST_SEEDS="20")


def list_published_results() -> list[object]:
    page = (ROOT / "conformance/LIBRARIES.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| (.+?) \| `(.*-- .+?)` \| (.+) \|$", page, re.MULTILINE)
    go = pytest.mark.needs("go")
    return [pytest.param(*row, id=f"{row[0]} #", marks=go if "-adapter" in row[1] else ()) for row in rows]


@pytest.mark.slow
@pytest.mark.parametrize(("library", "arguments", "result"), list_published_results())
def test_each_published_result_repeats(
    library: str, arguments: str, result: str, run_suite: Run, tmp_path: Path
) -> None:
    """In LIBRARIES.md, the row of a finding quotes phrases that the suite's report must contain."""
    if adapter := re.search(r"/tmp/(\w+)-adapter", arguments):
        arguments = arguments.replace(adapter[0], build_go_adapter(tmp_path, adapter[1]))
    if library == "PySyncObj 0.3.14":
        run_command("uv pip install --no-deps pysyncobj==0.3.14 --target", tmp_path, "--python", sys.executable)
    phrases = re.findall(r'"(.+?)"', result)
    report = run_suite(
        f"--profile library --workers 1 {'' if phrases else NO_SKIPS} {arguments}",
        statuses=(1, 3) if phrases else (0,),  # a library's panic is a HARNESS-ERROR, with the status 3
        PYTHONPATH=str(tmp_path),
    )
    assert [phrase for phrase in phrases if phrase not in report] == []
