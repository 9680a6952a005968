"""Compare what the callers were told with the commands that have run."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from typing import Final

from casty import ApplyError, CastyError, IdempotencyKeyReusedError, ResultLostError, StoreFullError
from tests.simulation.log_commands.application import Books, History, Post, PostDeclinedError, apply_rules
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


class Model:
    """The outcome of each command that has run, and the checks of a whole history against them."""

    def __init__(self, history: History, calls: list[Call], calms: list[Calm], rules: Rules) -> None:
        self.books = Books()
        self._runs = history.runs
        self._calls = calls
        self._calms = calms
        self._rules = rules
        self._key_millis = round(1000 * rules.key_seconds)
        self._outcomes: list[object] = []
        self._turns: dict[Post, list[int]] = defaultdict(list)
        """The positions of each command among the runs. It may run again once its key has expired."""
        self._turns_by_key: dict[str, list[int]] = defaultdict(list)
        self._calls_of: dict[Post, list[Call]] = defaultdict(list)
        for call in calls:
            self._calls_of[call.command].append(call)
        for turn, run in enumerate(history.runs):
            outcome = apply_rules(self.books, run)
            self._outcomes.append(_comparable(outcome))
            if not isinstance(outcome, PostDeclinedError):
                self.books = Books(*outcome[:2])
            self._turns[run.command].append(turn)
            if key := calls[run.command.number].key:
                self._turns_by_key[key].append(turn)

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
        for command, turns in self._turns.items():
            calls = sorted(self._calls_of[command], key=_last_chance)
            for turn in turns:
                cause = next((call for call in calls if call.runs_before <= turn < _last_chance(call)), None)
                if cause is None:
                    told = [f"{call}: {call.outcome!r:.200}" for call in self._calls_of[command]]
                    yield f"a command has run {len(turns)} times, more than its calls allow: {told}"
                    break
                calls.remove(cause)
        for before, run in pairwise(self._runs):
            if run.version < before.version or run.millis < before.millis:
                yield f"the version or the time falls from {before} to {run}"
        latest: dict[object, int] = {}
        for run in self._runs:
            call = self._calls[run.command.number]
            if not run.millis and (run.version or not call.is_append):
                yield f"{run} has no time"
            if len(self._calls_of[run.command]) > 1:
                continue  # it is unknown which of the calls has run
            if latest.get((call.caller, call.is_append), -1) > run.command.number:
                yield f"{call} has run after a later call of the same caller"
            latest[call.caller, call.is_append] = run.command.number
        for key, turns in self._turns_by_key.items():
            for before, run in pairwise(self._runs[turn] for turn in turns):
                if run.millis - before.millis < self._key_millis:
                    yield f"{run} has run while its key, {key!r}, belonged to {before}"

    def _outcome_problem(self, call: Call) -> str | None:
        outcome = call.outcome
        if outcome is None:
            return None
        turns = self._turns[call.command] if call.key is None else self._holders_of_key(call)
        own = [turn for turn in turns if self._runs[turn].command == call.command]
        if isinstance(outcome, ApplyError) and call.is_append:
            outcome = outcome.__cause__
        elif isinstance(outcome, IdempotencyKeyReusedError):
            return "no other command had its key" if own == turns else None
        elif isinstance(outcome, CastyError):
            return "it has not run" if outcome.effect == "yes" and not self._turns[call.command] else None
        for turn in own:
            expected = self._outcomes[turn]
            if _comparable(outcome) == expected or (outcome is True and expected[0] != "declined"):
                is_behind = call.local_turns is not None and call.local_turns <= turn
                return "its member had not applied it yet" if is_behind else None
        return f"the model has {[self._outcomes[turn] for turn in own]!r:.300}"

    def _holders_of_key(self, call: Call) -> list[int]:
        """Return the runs to which the call's key may have belonged, once the call had had its turn."""
        earliest = self._runs[call.runs_before - 1].millis if call.runs_before else 0
        return [
            turn
            for turn in self._turns_by_key[call.key]
            if self._runs[turn].millis + self._key_millis > earliest and turn < call.runs_after
        ]

    def _problem_without_faults(self, call: Call, calm: Calm) -> str | None:
        outcome = call.outcome
        if isinstance(outcome, StoreFullError):
            return None if self._may_be_full(call.runs_before, call) else "the live keys left room"
        is_large_retry = isinstance(outcome, ResultLostError) and call.key and call.command.padding
        if is_large_retry and any(self._may_be_full(turn, call) for turn in self._holders_of_key(call)):
            return None  # a full table keeps no large result
        if isinstance(outcome, CastyError) and not isinstance(outcome, ApplyError | IdempotencyKeyReusedError):
            return "no fault explains that"
        if not self._turns[call.command] or len(self._calls_of[call.command]) > 1:
            return None
        run = self._runs[self._turns[call.command][0]]
        if run.version < calm.version:
            return f"it has the version {run.version}, and every member had {calm.version}"
        is_timely = (
            call.began_at - CLOCK_ERROR_SECONDS <= run.millis / 1000 <= call.ended_at + CLOCK_ERROR_SECONDS
        )
        if run.millis and self._rules.has_right_clocks and not is_timely:
            return f"it has the time {run.millis / 1000}"
        return None

    def _may_be_full(self, turn: int, call: Call) -> bool:
        """Return whether the live keys may have filled the table between a turn and the end of a call."""
        earliest = self._runs[turn - 1].millis if turn else 0
        size = sum(
            KEY_OVERHEAD_MAX + run.command.padding
            for run in self._runs[: call.runs_after]
            if self._calls[run.command.number].key and run.millis + self._key_millis > earliest
        )
        return size >= self._rules.key_bytes_max


def _last_chance(call: Call) -> float:
    """Return how many commands may have run by the time that a call's command does, given its outcome."""
    outcome = call.outcome
    if isinstance(outcome, CastyError) and outcome.effect == "no":
        return 0
    return inf if outcome is None or isinstance(outcome, CastyError) else call.runs_after


def _comparable(outcome: object) -> object:
    return ("declined", *outcome.args) if isinstance(outcome, PostDeclinedError) else outcome
