"""Exact tests of the console's failure reports, for fake nodes and for Casty's node with one planted bug.

After an intended change, regenerate the golden files with `python -m tests.conformance.test_golden_failures`.
The reports for fake nodes are compared in `test_fake_nodes.py`, which runs those nodes anyway.
"""

import os
import re
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from conformance.cases import load
from conformance.outcome import Outcome
from conformance.report.text import failure
from conformance.suite.runner import run_case
from tests.conformance.nodes import casty, fake_node, ignore_lag, settings_for
from tests.mutants.table import SUITE
from tests.mutants.table import load as mutants

pytestmark = pytest.mark.processes

FOLDER: Final = Path(__file__).with_name("golden")
FAKE_NODES: Final = (
    ("always_grants", "E-06"),
    ("always_agrees", "R-03"),
    ("accept_and_close", "E-01"),
    ("echo_all", "E-01"),
    ("speaks_garbage", "E-01"),
    ("exits_at_once", "E-01"),
    ("never_ready", "E-01"),
    ("floods_stdout", "E-01"),
    ("leaves_a_child", "E-01"),
)
MUTANTS: Final = (
    ("vote-twice", "E-02"),
    ("append-lower-term", "R-02"),
    ("never-truncate", "R-06"),
    ("pre-vote-adopts-term", "E-29"),
    ("snapshot-no-checksum", "S-08"),
    ("denial-keeps-old-term", "E-05"),
)
CAPS: Final = frozenset({"introspect", "snapshot", "prevote", "checkquorum", "reads"})
SILENT: Final = ("deaf", "speaks_garbage", "never_ready", "dishonest")
SHORT_SCALE: Final = 0.3
"""The factor that shortens all timeouts in tests with a node that never responds."""


def run_against(name: str, case_id: str, folder: Path) -> Outcome:
    """Run a case against the fake node or mutant `name`, with artifacts in `folder / "out"`. Return the
    outcome.
    """
    if (name, case_id) not in MUTANTS:
        command = fake_node(name)
    else:
        mutant = next(each for each in mutants(SUITE) if each.name == name)
        mutant.write_to(folder / "mutant")
        command = ["env", f"PYTHONPATH={folder / 'mutant'}", "PYTHONSAFEPATH=1", *casty()]
    scale = SHORT_SCALE if name in SILENT else 1.0
    return run_case(load()[case_id], settings_for(command, folder / "out", caps=CAPS, seed="5eed", scale=scale))


def console_report(name: str, case_id: str, outcome: Outcome) -> str:
    """Return the console's failure report, with fixed values for everything that differs between runs."""
    outcome = replace(outcome)
    outcome.artifacts = f"conformance-results/cases/{case_id}" if outcome.artifacts else ""
    outcome.seconds = 0.28
    steps = outcome.steps[-2:]  # A node may answer earlier requests once or twice (APPEND-8).
    steps = [step for step in steps if "hello" not in step]  # Hellos are concurrent, so their order varies.
    outcome.steps = [re.sub(r"^[\d.]+s", "0.28s", step) for step in steps]
    outcome.got = outcome.got.replace(sys.executable, "python")  # Do this before the lines are wrapped.
    text = failure(load()[case_id], outcome)
    return _normalize(text, keeps_last_words=(name, case_id) in FAKE_NODES) + "\n"


def _normalize(text: str, *, keeps_last_words: bool) -> str:
    if not keeps_last_words:
        text = re.sub(r"\n  note   n\d said: .*(\n {9}\S.*)*", "", text)
    for pattern, instead in (
        (r"(frame +)#\d+", r"\1#14"),
        (r"127\.0\.0\.1:\d+", "127.0.0.1:40000"),
        (r"after \d+ bytes of an incomplete", "after 212 bytes of an incomplete"),
        (r"(one of |n1→)n[23]\b(?=\n|, 135 B)", r"\1n2"),  # Peers connect in any order.
    ):
        text = re.sub(pattern, instead, text)
    return text


@pytest.mark.slow
@pytest.mark.parametrize(("name", "case_id"), MUTANTS)
def test_failure_output_matches_the_golden_text(
    tmp_path: Path, name: str, case_id: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ignore_lag(monkeypatch)
    outcome = run_against(name, case_id, tmp_path)
    assert console_report(name, case_id, outcome) == golden(name, case_id).read_text(encoding="utf-8")


def test_no_golden_text_is_left_over() -> None:
    assert {path.name for path in FOLDER.iterdir()} == {golden(*each).name for each in (*FAKE_NODES, *MUTANTS)}


def golden(name: str, case_id: str) -> Path:
    """Return the path of the golden file for a node and a case."""
    return FOLDER / f"{name}.{case_id}.txt"


def main() -> None:
    """Regenerate the golden files, and print the paths of those that changed."""
    for name, case_id in (*FAKE_NODES, *MUTANTS):
        path = golden(name, case_id)
        with tempfile.TemporaryDirectory() as folder:
            text = console_report(name, case_id, run_against(name, case_id, Path(folder)))
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.write_text(text, encoding="utf-8")
            print(os.path.relpath(path))


if __name__ == "__main__":
    main()
