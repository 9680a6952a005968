"""Check that the conformance suite kills each mutant in `suite.toml`, `tutorial.toml` or `javascript.toml`.

A mutant is a copy of the library, of the tutorial's node or of the JavaScript node, with one deliberate bug.
Each case that its entry names must fail, and must blame a rule that the mutant breaks. For the JavaScript node,
it must instead make a safety property FAIL.

    python -m tests.mutants                     run all mutants, two at a time
    python -m tests.mutants --only 'vote-*'     run the mutants whose name matches
    python -m tests.mutants --sample 24         run a sample of quick mutants that varies with the commit
    python -m tests.mutants --tutorial          run the mutants of the tutorial's node, at the level raft
    python -m tests.mutants --javascript        run the mutants of the JavaScript node, at the level raft
    python -m tests.mutants --variant NAME      plant the safety bugs in the benign change NAME instead
    python -m tests.mutants --benign            check that harmless changes pass every case of their layer
    python -m tests.mutants --reference CMD     use CMD as the other implementation in mixed clusters

A case that cannot run, because a system program or the other implementation is missing, kills no
mutants. Such cases are listed and counted, even with --benign. If a case fails unexpectedly, its
evidence and the mutated library are kept in a temporary directory, whose path is printed.

The exit status is 0 if every mutant was killed (with --benign, if no case failed). Otherwise it is 1,
and the unexpected results are listed.
"""

from __future__ import annotations

import argparse
import gc
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, nullcontext
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from casty.cli.console import program
from casty.cli.node.services import CAPABILITIES
from conformance.case import Case, Layer
from conformance.cases import load
from conformance.harness.env import READY_SECONDS
from conformance.harness.node.fork_server import ForkServer
from conformance.levels import Level
from conformance.outcome import HarnessError, Outcome, State
from conformance.report.coverage import Coverage
from conformance.report.safety import assess
from conformance.settings import Settings
from conformance.suite.probe import REFERENCE_PRELOAD, describe, time_scale
from conformance.suite.runner import run_case
from tests.mutants import javascript, tutorial
from tests.mutants.edits import LIBRARY
from tests.mutants.sample import rotation_of, spread
from tests.mutants.table import JAVASCRIPT, SUITE, TUTORIAL, Mutant, broken_rules
from tests.mutants.table import load as load_mutants

_FOUND = (State.FAIL, State.NONSTRICT)
_NOT_PLAYED = (State.SKIP, State.UNSUPPORTED, State.INCOMPLETE)
PROGRAM = "from casty.__main__ import run\n\nraise SystemExit(run())\n"
"""The script that starts a node. It is written next to the mutated library, so that Python imports
that copy.
"""
NODE = ("node", "--event-loop", "asyncio")
"""The arguments for `PROGRAM`. They avoid uvloop, which hides some bugs by setting TCP_NODELAY itself."""

REFERENCE = ("node", str(javascript.SOURCE / "node.mjs"))
"""The default command for the other implementation in mixed clusters."""


@dataclass(frozen=True, slots=True)
class Result:
    """The outcomes of the conformance cases that ran against one mutant."""

    mutant: Mutant
    outcomes: tuple[Outcome, ...]
    seconds: float

    @property
    def wrong(self) -> list[Outcome]:
        """The unexpected outcomes, such as a case that missed its mutant or that failed a benign change."""
        return [outcome for outcome in self.outcomes if not self._is_right(outcome)]

    @property
    def killers(self) -> tuple[str, ...]:
        """The ids of the cases that detected the mutant."""
        return tuple(outcome.case for outcome in self.outcomes if outcome.state in _FOUND)

    @property
    def remarks(self) -> list[str]:
        """Report lines for cases that did not run or blamed the wrong rule, and for the location of any
        evidence.
        """
        unplayed = (*_NOT_PLAYED, State.HARNESS_ERROR)
        lines = [f"{it.case} {it.state}: {it.reason}" for it in self.outcomes if it.state in unplayed]
        misblamed = [it for it in self.outcomes if it.state in _FOUND and self._blames_another_rule(it)]
        lines += [
            f"{it.case} blames {', '.join(_blamed(it))}, not {', '.join(self._broken)}" for it in misblamed
        ]
        lines += [f"{it.case} does not show the bug: {it.got}" for it in self.outcomes if self._lacks_proof(it)]
        return lines + [f"{it.case} {it.state}: see {it.artifacts}" for it in self.wrong if it.artifacts]

    @property
    def _broken(self) -> tuple[str, ...]:
        return broken_rules(self.mutant, load())

    def _blames_another_rule(self, outcome: Outcome) -> bool:
        """Return whether a failure blames none of the rules that the mutant breaks.

        An invariant violation is exempt, because it proves that its rules were broken, if only as a
        consequence.
        """
        if self.mutant.breaks_safety:
            return False
        return bool(self._broken) and not outcome.invariant and set(self._broken).isdisjoint(_blamed(outcome))

    def _lacks_proof(self, outcome: Outcome) -> bool:
        """Return whether a failure had to show the bug itself, but shows only a symptom such as a timeout."""
        if self.mutant.breaks_safety and outcome.state in _FOUND:
            return not any(each.broken for each in assess(load(), [outcome], Coverage([], {})))
        if self.mutant.may_time_out or outcome.state not in _FOUND or outcome.invariant:
            return False
        return set(_blamed(outcome)) <= set(outcome.unproven)

    def _is_right(self, outcome: Outcome) -> bool:
        if self._lacks_proof(outcome):
            return False
        if self.mutant.killed_by:
            return outcome.state in _FOUND and not self._blames_another_rule(outcome)
        if outcome.case in self.mutant.nonstrict:
            return outcome.state is State.NONSTRICT
        return outcome.state in (State.PASS, *_NOT_PLAYED)


def _blamed(outcome: Outcome) -> list[str]:
    return outcome.rules or outcome.candidates


@program
def main() -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--only", default="*", help="run only the mutants whose name matches this glob")
    node = parser.add_mutually_exclusive_group()
    node.add_argument("--tutorial", action="store_true", help="mutate the tutorial's node, not the library")
    node.add_argument("--javascript", action="store_true", help="mutate the JavaScript node, not the library")
    parser.add_argument("--benign", action="store_true")
    parser.add_argument("--variant", metavar="NAME", help="plant the safety bugs in this benign change")
    parser.add_argument("--sample", type=int, metavar="N", help="run N mutants, spread over the table")
    parser.add_argument(
        "--rotation", type=int, metavar="N", help="select the sample (default: derived from the commit)"
    )
    parser.add_argument("--write", type=Path, metavar="DIR", help="write one mutant, and print its command")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument(
        "--reference", default=shlex.join(REFERENCE), metavar="CMD", help="the other node of mixed clusters"
    )
    parsed = parser.parse_args()
    path, build = SUITE, build_casty_node
    if parsed.tutorial:
        path, build = TUTORIAL, build_tutorial_node
    elif parsed.javascript:
        path, build = JAVASCRIPT, build_javascript_node
    table = {mutant.name: replace(mutant, breaks_safety=parsed.javascript) for mutant in load_mutants(path)}
    chosen = [
        mutant
        for mutant in table.values()
        if fnmatchcase(mutant.name, parsed.only) and parsed.benign is not bool(mutant.killed_by)
    ]
    if parsed.variant is not None:
        if parsed.variant not in table:
            parser.error(f"the table has no entry {parsed.variant!r}; for the tutorial's table, add --tutorial")
        chosen = _plant_safety_bugs(chosen, table[parsed.variant])
    if parsed.write is not None:
        if len(chosen) != 1:
            parser.error(f"--write needs one mutant, but --only {parsed.only!r} selects {len(chosen)}")
        print(shlex.join(build(chosen[0], parsed.write).command))
        return 0
    sample: int | None = parsed.sample
    if sample is not None:
        rotation: int = rotation_of(LIBRARY) if parsed.rotation is None else parsed.rotation
        chosen = spread([mutant for mutant in chosen if _is_found_quickly(mutant)], sample, rotation)
        if parsed.rotation is None:
            print(
                f"replay: python -m tests.mutants {shlex.join(sys.argv[1:])} --rotation {rotation}", flush=True
            )
    scale = time_scale()
    reference = tuple(shlex.split(parsed.reference))
    run_mutant = partial(run, scale=scale, reference=reference, build=build)
    results: list[Result] = []
    # Only a forked worker has this module's functions. No other start method imports a package's `__main__`.
    with ProcessPoolExecutor(parsed.jobs, get_context("fork"), _prepare_worker) as pool:
        for result in pool.map(run_mutant, chosen):
            results.append(result)
            verdict = "SURVIVED" if result.wrong else ("killed" if result.mutant.killed_by else "harmless")
            shown = result.wrong or result.outcomes[:3]
            said = ", ".join(f"{outcome.case} {outcome.state}" for outcome in shown)
            print(f"{verdict:<9} {result.mutant.name:<40} {said}  {result.seconds:.1f}s", flush=True)
            for remark in result.remarks:
                print(f"{'':<9} {remark}", flush=True)
    states = [outcome.state for result in results for outcome in result.outcomes]
    print(f"{len(states)} cases:", ", ".join(f"{states.count(it)} {it}" for it in State if it in states))
    survivors = [result for result in results if result.wrong]
    print(f"{len(results) - len(survivors)} of {len(results)} behaved as expected")
    return 1 if survivors or not results else 0


def _plant_safety_bugs(mutants: list[Mutant], variant: Mutant) -> list[Mutant]:
    """Return the mutants that break safety or durability, each combined with the benign change `variant`."""
    cases = load()
    return [
        replace(mutant, edits=(*variant.edits, *mutant.edits), may_time_out=False)
        for mutant in mutants
        if any(cases[id].harm.is_unsafe for id in mutant.killed_by)
    ]


def _prepare_worker() -> None:
    """Load the cases and exempt them from garbage collection, whose pauses would count as stalls."""
    load()
    gc.freeze()


def build_casty_node(mutant: Mutant, folder: Path) -> Settings:
    """Write a mutated copy of the library into `folder`, and return the settings for testing its node."""
    mutant.write_to(folder)
    (folder / "node.py").write_text(PROGRAM, encoding="utf-8")
    return Settings(
        command=(sys.executable, str(folder / "node.py"), *NODE),
        preload=REFERENCE_PRELOAD,
        impl=f"casty with {mutant.name}",
        caps=frozenset(CAPABILITIES),
        expected_failures={},
    )


def build_tutorial_node(mutant: Mutant, folder: Path) -> Settings:
    """Write a mutated copy of the tutorial's node into `folder`, and return the settings for testing it."""
    return Settings(
        command=(sys.executable, str(tutorial.write_node(folder, mutant))),
        preload=tutorial.PRELOAD,
        impl=f"tutorial with {mutant.name}",
        level=Level.RAFT,
        expected_failures={},
    )


def build_javascript_node(mutant: Mutant, folder: Path) -> Settings:
    """Write a mutated copy of the JavaScript node into `folder`, and return the settings for testing it."""
    command = ("node", str(javascript.write_node(folder, mutant)))
    return Settings(
        command=command,
        impl=f"JavaScript node with {mutant.name}",
        level=Level.RAFT,
        caps=frozenset(describe(command, scale=8).caps),
        expected_failures={},
    )


def run(
    mutant: Mutant,
    scale: float,
    reference: tuple[str, ...] = REFERENCE,
    build: Callable[[Mutant, Path], Settings] = build_casty_node,
) -> Result:
    """Build one mutant, and run the cases that must kill it or, if it is benign, that it must pass."""
    cases = load()
    began = time.monotonic()
    with ExitStack() as cleanup:
        folder = Path(tempfile.mkdtemp(prefix="conformance-mutant-"))
        cleanup.callback(shutil.rmtree, folder)
        settings = replace(
            build(mutant, folder),
            out=folder / "results",
            seed=mutant.name,
            scale=scale,
            reference=reference if reference and shutil.which(reference[0]) else (),
        )
        layers = mutant.layers or (Layer.SCRIPTED,)
        ids = mutant.killed_by or [
            id
            for id, case in cases.items()
            if case.layer in layers and "nightly" not in case.tags and case.profile == "protocol"
            if settings.level.includes(case.level)
        ]
        try:
            seconds = READY_SECONDS * scale
            fork_server = ForkServer(settings.command, settings.preload, seconds) if settings.preload else None
        except HarnessError as error:  # every case would fail, and none because of the mutant
            outcomes = tuple(Outcome(id, State.HARNESS_ERROR, 0.0, "", reason=str(error)) for id in ids)
        else:
            with closing(fork_server) if fork_server else nullcontext():
                outcomes = tuple(
                    _checked(mutant, _run_with_retries(cases[id], settings, fork_server)) for id in ids
                )
        result = Result(mutant, outcomes, time.monotonic() - began)
        if any(outcome.artifacts for outcome in result.wrong):
            cleanup.pop_all()  # keep the mutated library too, because repro.sh needs it
    return result


def _run_with_retries(case: Case, settings: Settings, fork_server: ForkServer | None) -> Outcome:
    """Run a case, and retry with longer timeouts if it has no verdict because the suite itself stalled."""
    for factor in (1, 2, 4):
        outcome = run_case(case, replace(settings, scale=factor * settings.scale), fork_server=fork_server)
        if not outcome.stalled:
            break
    return outcome


def _checked(mutant: Mutant, outcome: Outcome) -> Outcome:
    """Return `outcome`, or turn it into a harness error if a node's log shows that the mutant is stale."""
    logs = Path(outcome.artifacts).glob("nodes/*/stderr.txt") if outcome.artifacts else ()
    error = mutant.stale_error("\n".join(log.read_text(encoding="utf-8", errors="replace") for log in logs))
    if error is None:
        return outcome
    return replace(outcome, state=State.HARNESS_ERROR, reason=f"the mutant is stale: {error}")


def _is_found_quickly(mutant: Mutant) -> bool:
    """Return whether only quick scripted cases kill the mutant. Other cases may need several runs to fail."""
    cases = [load()[id] for id in mutant.killed_by]
    return all(it.layer is Layer.SCRIPTED and "nightly" not in it.tags and it.group != "model" for it in cases)


if __name__ == "__main__":
    sys.exit(main())
