"""The terminal output of a run: progress, each failure in full, and the totals."""

from __future__ import annotations

import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from textwrap import fill
from typing import Final, TextIO

from conformance.case import GROUPS, Case
from conformance.console import is_coloured, is_live
from conformance.outcome import Outcome, State
from conformance.report.deviations import EXPLANATION, SOURCE, Deviation
from conformance.report.safety import NOT_TESTED, Assessment, assess, find_deviations
from conformance.report.text import (
    WIDTH,
    counted,
    failure,
    group_setup_failures,
    is_setup_failure,
    printable,
    setup_failure,
)

_COLOUR: Final = {
    State.PASS: "32", State.FAIL: "1;31", State.NONSTRICT: "33", State.UNSUPPORTED: "2", State.SKIP: "2",
    State.XFAIL: "33", State.XPASS: "1;31", State.INCONCLUSIVE: "1;33", State.HARNESS_ERROR: "1;35",
}  # fmt: skip
_SHOWN_IN_FULL: Final = (State.FAIL, State.NONSTRICT, State.XPASS, State.INCONCLUSIVE, State.HARNESS_ERROR)
_LABELS: Final = (
    "rule", "given", "when", "expect", "wanted", "got", "reason", "note", "why", "hint", "kept",
    "again", "rerun", "cases", "maybe",
)  # fmt: skip
_SEARCHES: Final = ("model", "library")
"""The groups whose passed cases report how much they explored."""
_QUIET_PROGRESS_SECONDS: Final = 10.0
"""The interval between lines about long cases if the output is not a terminal."""
_WIDTH_MIN: Final = 60
_LISTED_CASES_MAX: Final = 6
_QUIET_STEP: Final = 25
"""Without a terminal, the progress is printed once for so many cases."""


class Console:
    """Prints outcomes as they come: one line that is rewritten on a terminal, else a line now and then.

    Colours appear only on a terminal, and not if `NO_COLOR` is set. If the reader closes the output, the run
    continues without it.
    """

    def __init__(
        self, cases: Mapping[str, Case], selected: int, *, verbose: bool, stream: TextIO | None = None
    ) -> None:
        self._cases = cases
        self._selected = selected
        self._verbose = verbose
        self._out = stream if stream is not None else sys.stdout
        self._live = is_live(self._out)
        self._coloured = is_coloured(stream=self._out)
        self._states: Counter[State] = Counter()
        self._playing: list[str] = []
        self._failed_steps: set[str] = set()
        self._began = time.monotonic()
        self._case_progress: Mapping[str, str] = {}
        self._progress_due = self._began + _QUIET_PROGRESS_SECONDS
        self._is_heard = True

    def begin(
        self, impl: str, command: Sequence[str], seed: str, workers: int, preload: Sequence[str] = ()
    ) -> None:
        """Prints what the run tests."""
        cases = counted(self._selected, "case")
        self._say(f"{printable(impl)}: {cases}, {counted(workers, 'worker')}, seed {seed}")
        forked = f"  (--preload {','.join(preload)})" if preload else ""
        self._say(f"  {printable(' '.join(command) + forked)}\n")

    def started(self, case_id: str) -> None:
        """A case has begun."""
        self._playing.append(case_id)
        self._progress()

    def show(self, outcome: Outcome) -> None:
        """A case has ended."""
        self._states[outcome.state] += 1
        if outcome.case in self._playing:
            self._playing.remove(outcome.case)
        case = self._cases[outcome.case]
        if is_setup_failure(outcome):
            self._announce_setup_failure(outcome)
        elif outcome.state in _SHOWN_IN_FULL:
            self._clear()
            self._say(self._painted(failure(case, outcome, self._width()), outcome.state) + "\n")
        elif self._verbose:
            self._clear()
            reason = f"  ({printable(outcome.reason)})" if outcome.reason else ""
            state = self._paint(f"{outcome.state:<11}", _COLOUR[outcome.state])
            self._say(f"{state} {case.id:<5} {case.title}  {outcome.seconds:.2f}s{reason}")
        if outcome.state not in _SHOWN_IN_FULL:
            for rerun in outcome.reruns:
                self._clear()
                self._say(f"{case.id} was rerun ({outcome.state}): {printable(rerun)}\n")
        self._progress()
        seen = self._states.total()
        if not self._live and not self._verbose and seen % _QUIET_STEP == 0 and seen < self._selected:
            self._say(f"{seen}/{self._selected}  {self._tally()}".rstrip())

    def show_progress(self, progress: Mapping[str, str]) -> None:
        """Show how far the running cases have come, given a phrase for each artifact directory's name.

        Another thread may call this method, because it writes its line in one piece.
        """
        self._case_progress = {name: text for name, text in progress.items() if text and self._is_running(name)}
        self._progress()
        if not self._live and self._case_progress and time.monotonic() >= self._progress_due:
            self._progress_due = time.monotonic() + _QUIET_PROGRESS_SECONDS
            self._say(self._running_cases())

    def _is_running(self, artifact_name: str) -> bool:
        return artifact_name.partition(".")[0] in self._playing

    def _running_cases(self) -> str:
        """Return the progress of the running cases, or just their ids if they report none."""
        phrases = [f"{name}: {text}" for name, text in self._case_progress.items()]
        return "; ".join(phrases) or " ".join(self._playing[-8:])

    def end(self, outcomes: Sequence[Outcome], seconds: float, verdict: str, reports: Iterable[str]) -> None:
        """Prints the setup failures, then the summary: safety properties, totals, verdict and report paths."""
        self._clear()
        for group in group_setup_failures(outcomes):
            self._say(self._painted(setup_failure(group, self._width()), group[0].state) + "\n")
        self._safety(assess(self._cases, outcomes))
        self._deviations(find_deviations(outcomes))
        if outcomes:
            self._table(outcomes)
        for outcome in sorted(outcomes, key=lambda outcome: outcome.case):
            if self._cases[outcome.case].group in _SEARCHES and outcome.state is State.PASS and outcome.notes:
                self._say(f"{outcome.case}: {outcome.notes[0]}")
        total = Counter(outcome.state for outcome in outcomes)
        ran = len(outcomes) - total[State.UNSUPPORTED] - total[State.SKIP]
        self._say(f"\n{ran} ran of {self._selected} selected, {len(self._cases)} in all, in {seconds:.1f} s")
        reasons = Counter(
            f"{o.state}: {o.reason}" for o in outcomes if o.state in (State.SKIP, State.UNSUPPORTED)
        )
        for reason, count in reasons.most_common():
            self._say(f"  {count} × {printable(reason)}")
        self._say(self._paint(printable(verdict), "1"))
        for line in reports:
            self._say(f"  {line}")

    def _announce_setup_failure(self, outcome: Outcome) -> None:
        """Names a failing step right away, because its report has to wait for the full list of cases."""
        if self._verbose or outcome.setup_step not in self._failed_steps:
            self._failed_steps.add(outcome.setup_step)
            self._clear()
            line = f"{outcome.case} failed while {outcome.setup_step}; details follow at the end of the run."
            self._say(fill(line, self._width()) + "\n")

    def _safety(self, assessments: Sequence[Assessment]) -> None:
        if not assessments:
            return
        self._say(self._paint("Raft safety properties", "1"))
        for assessment in assessments:
            name = f"  {assessment.subject.name:<22}"
            if assessment.verdict == NOT_TESTED:
                self._say(name + self._paint(NOT_TESTED, "2"))
                continue
            details = counted(assessment.tested, "case")
            if assessment.broken:
                details += f", broken in {_listed(assessment.broken)}"
            elif assessment.suspected:
                details += f", possibly broken in {_listed(assessment.suspected)}"
            verdict = f"{assessment.verdict:<14}"
            indent = len(name + verdict)
            details = fill(details, self._width() - indent, break_on_hyphens=False)
            details = details.replace("\n", "\n" + " " * indent)
            self._say(name + self._paint(verdict, _COLOUR[State(assessment.verdict)]) + details)
        self._say("")

    def _deviations(self, deviations: Sequence[Deviation]) -> None:
        if not deviations:
            return
        width = self._width()
        self._say(self._paint("Deviations", "1"))
        self._say(fill(EXPLANATION, width, initial_indent="  ", subsequent_indent="  "))
        for deviation in deviations:
            line = f"{', '.join(deviation.rules)} (source: {SOURCE}). {deviation.reason}"
            label = f"  {deviation.case:<7}"
            indent = " " * len(label)
            self._say(fill(line, width, initial_indent=label, subsequent_indent=indent, break_on_hyphens=False))
        self._say("")

    def _table(self, outcomes: Sequence[Outcome]) -> None:
        groups = {group: Counter[State]() for group in GROUPS.values()}
        times: Counter[str] = Counter()
        for outcome in outcomes:
            groups[self._cases[outcome.case].group][outcome.state] += 1
            times[self._cases[outcome.case].group] += round(outcome.seconds * 1000)
        states = [state for state in State if any(counts[state] for counts in groups.values())]
        self._say(f"{'':<12}" + "".join(self._cell(state, state) for state in states) + f"{'time':>10}")
        for group, counts in groups.items():
            if counts:
                cells = (
                    self._cell(counts[state] or "·", state, is_quiet=not counts[state]) for state in states
                )
                self._say(f"{group:<12}{''.join(cells)}{times[group] / 1000:>8.1f} s")
        if sum(map(bool, groups.values())) > 1:
            sums = (self._cell(sum(counts[state] for counts in groups.values()), state) for state in states)
            self._say(f"{'all':<12}{''.join(sums)}{times.total() / 1000:>8.1f} s")

    def _cell(self, what: object, state: State, *, is_quiet: bool = False) -> str:
        text = f"{what!s:>{max(6, len(state) + 2)}}"
        return self._paint(text, "2" if is_quiet else _COLOUR[state])

    def _progress(self) -> None:
        """Rewrites the progress line."""
        if self._live:
            passed = round(time.monotonic() - self._began)
            playing = self._running_cases()
            seen = f"{self._states.total()}/{self._selected}"
            text = "  ".join(filter(None, (seen, self._tally(), f"{passed // 60}:{passed % 60:02d}", playing)))
            self._write(f"\r\x1b[K{text[: max(1, shutil.get_terminal_size().columns - 1)]}")

    def _tally(self) -> str:
        """The number of cases in each state that needs attention."""
        return ", ".join(f"{self._states[state]} {state}" for state in _SHOWN_IN_FULL if self._states[state])

    def _width(self) -> int:
        if not self._out.isatty():
            return WIDTH
        return max(_WIDTH_MIN, min(WIDTH, shutil.get_terminal_size().columns))

    def _painted(self, text: str, state: State) -> str:
        """A failure with its state in colour and the labels in grey."""
        if not self._coloured:
            return text
        first, *rest = text.split("\n")
        lines = [self._paint(first, _COLOUR[state])]
        for line in rest:
            label = next((label for label in _LABELS if line.startswith(f"  {label} ")), "")
            lines.append(f"  {self._paint(label, '2')}{line[2 + len(label) :]}" if label else line)
        return "\n".join(lines)

    def _paint(self, text: str, colour: str) -> str:
        return f"\x1b[{colour}m{text}\x1b[0m" if self._coloured else text

    def _clear(self) -> None:
        if self._live:
            self._write("\r\x1b[K")

    def _say(self, text: str) -> None:
        self._write(f"{text}\n")

    def _write(self, text: str) -> None:
        if not self._is_heard:
            return
        try:
            self._out.write(text)
            self._out.flush()
        except BrokenPipeError:
            self._is_heard = False


def _listed(ids: Sequence[str]) -> str:
    listed = " ".join(ids[:_LISTED_CASES_MAX])
    if len(ids) > _LISTED_CASES_MAX:
        listed += f" and {len(ids) - _LISTED_CASES_MAX} more"
    return listed
