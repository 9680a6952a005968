"""Compare what the callers were told with the commands that have run."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from typing import Final

from casty import ApplyError, CastyError, IdempotencyKeyReusedError, StoreFullError
from tests.simulation.log_commands.application import Books, History, PostDeclinedError, Run, apply_rules
from tests.simulation.log_commands.callers import Call

CLOCK_ERROR_SECONDS: Final = 0.1
KEY_OVERHEAD_MAX: Final = 600
"""The most that a key counts toward the table's size, apart from the padding of its result."""


@dataclass
class Calm:
    """A period in which all members are up, connected and not overloaded. `version` is their lowest."""

    version: int
    start: float
    end: float = inf


@dataclass(frozen=True)
class Rules:
    key_seconds: float
    key_bytes_max: int
    has_right_clocks: bool
    forgets_results: bool
    """Whether the memory for results or sessions is so small that a result may be gone a moment later."""


class Model:
    """The outcome of each command that has run, and the checks of a whole history against them."""

    def __init__(self, history: History, calls: list[Call], calms: list[Calm], rules: Rules) -> None:
        self.books = Books()
        self._runs = history.runs
        self._calls = calls
        self._calms = calms
        self._rules = rules
        self._key_millis = round(1000 * rules.key_seconds)
        self._turns = {run.command.number: turn for turn, run in enumerate(history.runs)}
        self._outcomes: dict[int, object] = {}
        self._runs_by_key: dict[str, list[Run]] = defaultdict(list)
        for run in history.runs:
            outcome = apply_rules(self.books, run)
            self._outcomes[run.command.number] = _comparable(outcome)
            if not isinstance(outcome, PostDeclinedError):
                self.books = Books(*outcome[:2])
            if key := calls[run.command.number].key:
                self._runs_by_key[key].append(run)

    def violations(self) -> Iterator[str]:
        yield from self._check_log()
        for call in self._calls:
            calm = next((each for each in self._calms if each.start <= call.began_at < each.end), None)
            if calm is not None and call.ended_at > calm.end:
                calm = None
            problem = self._outcome_problem(call) or (calm and self._problem_without_faults(call, calm))
            if problem:
                yield f"{call} got {call.outcome!r:.300}, but {problem}"

    def _check_log(self) -> Iterator[str]:
        for number, count in Counter(run.command.number for run in self._runs).items():
            if count > 1:
                yield f"{self._calls[number]} has run {count} times"
        for before, run in pairwise(self._runs):
            if run.version < before.version or run.millis < before.millis:
                yield f"the version or the time falls from {before} to {run}"
        latest: dict[object, int] = {}
        for run in self._runs:
            call = self._calls[run.command.number]
            if not run.millis and (run.version or not call.is_append):
                yield f"{run} has no time"
            if latest.get((call.caller, call.is_append), -1) > run.command.number:
                yield f"{call} has run after a later call of the same caller"
            latest[call.caller, call.is_append] = run.command.number
        for key, runs in self._runs_by_key.items():
            for before, run in pairwise(runs):
                if run.millis - before.millis < self._key_millis:
                    yield f"{run} has run while its key, {key!r}, belonged to {before}"

    def _outcome_problem(self, call: Call) -> str | None:
        number = call.command.number
        outcome = call.outcome
        has_run = number in self._turns
        holders = [] if has_run else self._holders_of_key(call)
        if outcome is None:
            return None
        if isinstance(outcome, ApplyError) and call.is_append:
            outcome = outcome.__cause__
        elif isinstance(outcome, CastyError):
            if outcome.effect == "no" and has_run:
                return "it has run"
            if outcome.effect == "yes" and not has_run and not holders:
                return "it has not run"
            if isinstance(outcome, IdempotencyKeyReusedError):
                is_taken = any(run.command != call.command for run in holders)
                return None if is_taken else "no other command had its key"
            return None
        answered = (
            [number] if has_run else [run.command.number for run in holders if run.command == call.command]
        )
        for each in answered:
            expected = self._outcomes[each]
            if _comparable(outcome) == expected or (outcome is True and expected[0] != "declined"):
                is_behind = call.local_turns is not None and call.local_turns <= self._turns[each]
                return "its member had not applied it yet" if is_behind else None
        return f"the model has {[self._outcomes[each] for each in answered]!r:.300}"

    def _holders_of_key(self, call: Call) -> list[Run]:
        """Return the commands to which the call's key may have belonged when the call had its turn."""
        if call.key is None or call.runs_after is None:
            return []
        earliest = self._runs[call.runs_before - 1].millis if call.runs_before else 0
        return [
            run
            for run in self._runs_by_key[call.key]
            if run.millis + self._key_millis > earliest and self._turns[run.command.number] < call.runs_after
        ]

    def _problem_without_faults(self, call: Call, calm: Calm) -> str | None:
        outcome = call.outcome
        if isinstance(outcome, StoreFullError):
            return None if self._may_be_full(call) else "the keys that had not expired left room"
        if isinstance(outcome, CastyError) and not isinstance(outcome, ApplyError | IdempotencyKeyReusedError):
            # A large result may not fit in the first answer, so that its caller must ask again.
            is_forgotten = self._rules.forgets_results and call.command.padding and outcome.effect == "yes"
            return None if is_forgotten else "no fault explains that"
        if call.command.number not in self._turns:
            return None
        run = self._runs[self._turns[call.command.number]]
        if run.version < calm.version:
            return f"it has the version {run.version}, and every member had {calm.version}"
        is_timely = (
            call.began_at - CLOCK_ERROR_SECONDS <= run.millis / 1000 <= call.ended_at + CLOCK_ERROR_SECONDS
        )
        if run.millis and self._rules.has_right_clocks and not is_timely:
            return f"it has the time {run.millis / 1000}"
        return None

    def _may_be_full(self, call: Call) -> bool:
        earliest = self._runs[call.runs_before - 1].millis if call.runs_before else 0
        size = sum(
            KEY_OVERHEAD_MAX + run.command.padding
            for run in self._runs[: call.runs_after]
            if self._calls[run.command.number].key and run.millis + self._key_millis > earliest
        )
        return size >= self._rules.key_bytes_max


def _comparable(outcome: object) -> object:
    return ("declined", *outcome.args) if isinstance(outcome, PostDeclinedError) else outcome
