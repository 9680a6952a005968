"""The conformance suite reads the results, kept cases, traces and baselines of its first version."""

import re
import subprocess
import sys
from zipfile import ZipFile

import pytest

from tests.compatibility.releases import FOLDER

pytestmark = pytest.mark.extended

NODE = (sys.executable, "-m", "casty", "node")


@pytest.fixture
def old_run(tmp_path):
    """Unpack a run of the case E-06, and return its directory."""
    with ZipFile(FOLDER / "v0_1.results.zip") as files:
        files.extractall(tmp_path / "old")
    return tmp_path / "old"


def run_module(*words):
    done = subprocess.run([sys.executable, "-m", *words], capture_output=True, encoding="utf-8", check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def test_old_results_can_be_compared(old_run, tmp_path):
    run_module("conformance", "compare", old_run / "results.json", "-o", tmp_path / "compare.html")
    assert "casty/0.1.0" in (tmp_path / "compare.html").read_text(encoding="utf-8")


def test_an_old_trace_can_be_decoded(old_run):
    assert "VOTE_RESPONSE" in run_module("wire_dump", old_run / "cases/E-06/wire.jsonl").stdout


@pytest.mark.processes
def test_an_old_case_can_be_replayed(old_run, tmp_path):
    done = run_module("conformance", "replay", old_run / "cases/E-06", "--out", tmp_path / "new", "--", *NODE)
    assert re.search(r"^PASS +E-06", done.stdout, re.M)


@pytest.mark.processes
def test_a_baseline_with_retired_cases_gets_a_warning_and_still_works(tmp_path):
    """The node passes E-06. The added entry shows that the rest of the baseline is still applied."""
    baseline = tmp_path / "baseline.toml"
    old = (FOLDER / "v0_1.baseline.toml").read_text(encoding="utf-8")
    baseline.write_text(f'{old}[xfail]\nE-06 = "a known bug"\nE-08 = "another"\n', encoding="utf-8")
    options = ["--expect", baseline, "--workers", "1", "--out", tmp_path / "new"]
    command = [sys.executable, "-m", "conformance", "run", "E-06", *options, "--", *NODE]
    done = subprocess.run(command, capture_output=True, encoding="utf-8", check=False)
    assert "ignoring retired cases under [skip]: Q-10, Q-11, S-62" in done.stderr
    assert "ignoring retired cases under [xfail]: E-08" in done.stderr
    assert "XPASS" in done.stdout
