"""Run conformance cases against a mutant in `suite.toml`, `tutorial.toml` or `javascript.toml`.

A mutant is a copy of the library, of the tutorial's node or of the JavaScript node, with one deliberate bug.
Each case that its entry names must fail, and must blame a rule that the mutant breaks. For the JavaScript node,
it must instead make a safety property FAIL. If a case gives another result, its evidence and the mutated
library are kept in a temporary directory.
"""

import shutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path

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
from conformance.suite.probe import REFERENCE_PRELOAD, describe
from conformance.suite.runner import run_case
from tests.mutants import javascript, tutorial
from tests.mutants.table import Mutant, broken_rules

_FOUND = (State.FAIL, State.NONSTRICT)
_NOT_PLAYED = (State.SKIP, State.UNSUPPORTED, State.INCOMPLETE)
PROGRAM = "from casty.__main__ import run\n\nraise SystemExit(run())\n"
"""The script that starts a node. It is written next to the mutated library, so that Python imports
that copy.
"""
NODE = ("node", "--event-loop", "asyncio")
"""The arguments for `PROGRAM`. They avoid uvloop, which hides some bugs by setting TCP_NODELAY itself."""

REFERENCE = ("node", str(javascript.SOURCE / "node.mjs"))
"""The command of the other implementation in mixed clusters."""


@dataclass(frozen=True, slots=True)
class Result:
    """The outcomes of the conformance cases that ran against one mutant."""

    mutant: Mutant
    outcomes: tuple[Outcome, ...]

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


def plant_safety_bugs(mutants: list[Mutant], variant: Mutant) -> list[Mutant]:
    """Return the mutants that break safety or durability, each combined with the benign change `variant`."""
    cases = load()
    return [
        replace(mutant, edits=(*variant.edits, *mutant.edits), may_time_out=False)
        for mutant in mutants
        if any(cases[id].harm.is_unsafe for id in mutant.killed_by)
    ]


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
    build: Callable[[Mutant, Path], Settings] = build_casty_node,
    **options: float,
) -> Result:
    """Build one mutant, and run the cases that must kill it or, if it is benign, that it must pass.

    `options` are further fields of `Settings`.
    """
    cases = load()
    with ExitStack() as cleanup:
        folder = Path(tempfile.mkdtemp(prefix="conformance-mutant-"))
        cleanup.callback(shutil.rmtree, folder)
        settings = replace(
            build(mutant, folder),
            out=folder / "results",
            seed=mutant.name,
            scale=scale,
            reference=REFERENCE,
            **options,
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
        result = Result(mutant, outcomes)
        if any(outcome.artifacts for outcome in result.wrong):
            cleanup.pop_all()  # keep the mutated library too, because repro.sh needs it
    return result


def _run_with_retries(case: Case, settings: Settings, fork_server: ForkServer | None) -> Outcome:
    """Run a case, and retry with longer timeouts if the suite stalled or the case had no verdict."""
    for factor in (1, 2, 4):
        outcome = run_case(case, replace(settings, scale=factor * settings.scale), fork_server=fork_server)
        if not outcome.stalled and outcome.state is not State.INCONCLUSIVE:
            break
    return outcome


def _checked(mutant: Mutant, outcome: Outcome) -> Outcome:
    """Return `outcome`, or turn it into a harness error if a node's log shows that the mutant is stale."""
    logs = Path(outcome.artifacts).glob("nodes/*/stderr.txt") if outcome.artifacts else ()
    error = mutant.stale_error("\n".join(log.read_text(encoding="utf-8", errors="replace") for log in logs))
    if error is None:
        return outcome
    return replace(outcome, state=State.HARNESS_ERROR, reason=f"the mutant is stale: {error}")
