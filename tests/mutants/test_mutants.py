"""Every mutant is killed by the check that its table is named after. `-k apps:` selects a table."""

import re
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from conformance.suite.probe import time_scale
from tests.mutants import library, suite
from tests.mutants.table import TUTORIAL, Mutant, find, load, path_of, record_seeds
from tests.simulation import SIMULATORS
from tests.support import ROOT
from tests.support.commands import run_command

SEEDS_MAX = dict.fromkeys(SIMULATORS, 200) | dict.fromkeys(["core", "apps", "refactorings", "deploys"], 800)
SEEDS_MAX |= {"log_commands": 100, "log_mistakes": 100, "graceful_stops": 40, "remote_refs": 40, "topics": 40}
"""The number of seeds within which each simulator must kill a mutant. One that needs more has lost power."""
NODES = {
    "suite": suite.build_casty_node,
    "tutorial": suite.build_tutorial_node,
    "javascript": suite.build_javascript_node,
}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(7200)]
needs_faults = pytest.mark.needs("strace", "namespaces", "faketime", "tmpfs", "prlimit", "node.js")
measure_time_scale = cache(time_scale)


def list_mutants(*tables: str) -> list[tuple[str, Mutant]]:
    return [(table, mutant) for table in tables if path_of(table).exists() for mutant in load(path_of(table))]


def for_each(mutants: list[tuple[str, Mutant]]) -> pytest.MarkDecorator:
    ids = [
        re.sub(r"[^\w:]+", "-", f"{table}:{mutant.name}") for table, mutant in mutants
    ]  # as `-k` accepts them
    return pytest.mark.parametrize(("table", "mutant"), mutants, ids=ids)


@pytest.fixture
def mutated_library(mutant: Mutant) -> Iterator[Path]:
    """A directory with a mutated copy of the library. `tmp_path` would keep gigabytes of these."""
    with tempfile.TemporaryDirectory() as name:
        mutant.write_to(Path(name))
        yield Path(name)


@for_each(list_mutants(*SIMULATORS))
def test_a_simulator_kills_it(table: str, mutant: Mutant, mutated_library: Path, pytestconfig) -> None:
    """The simulator must find the mutant's bug. The seed that last found it, from its table, is tried first."""
    parts = ["--only-with", ",".join(mutant.only_with)] if mutant.only_with else []

    def search(seeds: str) -> int | None:
        command = f"python tools/simulate.py {table} {seeds} --until-failure"
        output = run_command(command, *parts, statuses=(0, 1), PYTHONPATH=str(mutated_library))
        violation = re.search(r"^seed (\d+): .*", output, re.MULTILINE | re.DOTALL)
        assert violation or not output, "the simulator crashed"
        assert violation is None or mutant.stale_error(violation[0]) is None
        return violation and int(violation[1])

    recorded = None if mutant.seeds is None else search(str(mutant.seeds - 1))
    if recorded is not None and recorded < SIMULATORS[table][1]:
        return  # test_seeds.py shows that this seed passes without the mutant
    seed = search(f"0..{SEEDS_MAX[table]}") if recorded is None else recorded
    assert seed is not None, f"the mutant survived {SEEDS_MAX[table]} seeds"
    run_command(f"python tools/simulate.py {table} {seed} --until-failure")  # without the mutant, it must pass
    if recorded is None and pytestconfig.getoption("--record-seeds"):
        record_seeds(path_of(table), mutant.name, seed + 1)


@for_each(list_mutants("unit_tests"))
def test_a_unit_test_kills_it(table: str, mutant: Mutant, mutated_library: Path) -> None:
    # The mutated library is imported from the working directory, before pytest puts the checkout on the path.
    python = "python -c 'import sys, casty, pytest; sys.exit(pytest.main(sys.argv[1:]))'"
    # pytest warns about that early import, and the project's settings would make the warning an error.
    options = "--exitfirst -p no:cacheprovider -W ignore::pytest.PytestAssertRewriteWarning"
    tests = [ROOT / path for path in mutant.killed_by]
    output = run_command(f"{python} {options}", *tests, statuses=(1,), cwd=mutated_library)
    assert " 1 failed" in output  # the exit status is also 1 if pytest crashes before it runs a test
    assert mutant.stale_error(output) is None


@for_each([("library", mutant) for mutant in map(library.load_mutants().get, library.CLASSIC_BUGS)])
def test_the_library_profile_kills_it(table: str, mutant: Mutant) -> None:
    result = library.try_mutant(mutant, "ci")
    assert result and library.is_found(mutant.name, result.failure), library.describe(mutant.name, result)


def check_with_suite(table: str, mutant: Mutant, **options: float) -> None:
    mutant = replace(mutant, breaks_safety=table == "javascript")
    result = suite.run(mutant, measure_time_scale(), build=NODES[table], **options)
    assert not result.wrong, "\n".join([*(f"{it.case} {it.state}" for it in result.wrong), *result.remarks])


@needs_faults
@for_each([(table, mutant) for table, mutant in list_mutants(*NODES) if mutant.killed_by])
def test_the_suite_kills_it(table: str, mutant: Mutant) -> None:
    check_with_suite(table, mutant)


@needs_faults
@for_each([("tutorial", each) for each in suite.plant_safety_bugs(load(TUTORIAL), find(TUTORIAL, "rpc-style"))])
def test_the_suite_kills_it_in_another_design(table: str, mutant: Mutant) -> None:
    check_with_suite(table, mutant)


@needs_faults
@for_each([(table, mutant) for table, mutant in list_mutants(*NODES) if not mutant.killed_by])
def test_the_suite_accepts_a_benign_change(table: str, mutant: Mutant) -> None:
    """Casty's variants get short random searches, as Casty itself does in `.ci/run`."""
    check_with_suite(table, mutant, **{"model_seconds": 6} if table == "suite" else {})
