"""Compare what the members have served, restored and answered with a model of the bank."""

from collections.abc import Iterator
from typing import Final

from tests.simulation.log_mistakes.application import Bank, History, State, Version, apply_rules

WINDOW_SECONDS: Final = 2.5
"""How long a member may serve its own outcome of a new command, while all members are up and connected."""


class Model:
    """The state and the outcome after each command, under the version that all members run in the end."""

    def __init__(self, history: History, version: Version) -> None:
        state = State()
        self.states = {state.last: state}
        self.is_accepted: dict[int, bool] = {}
        self.positions = {number: position for position, number in enumerate(history.commands)}
        for number, command in history.commands.items():
            state, self.is_accepted[number] = apply_rules(state, command, version.limit_of(command))
            self.states[number] = state
        self.final = state

    def includes(self, state: State) -> bool:
        return state == self.states[state.last]

    def first_difference(self, bank: Bank) -> int | None:
        """Return the number of the first command to which a process gave another outcome, if any."""
        outcomes = bank.outcomes.items()
        return next((number for number, (was, _) in outcomes if was != self.is_accepted[number]), None)


def find_violations(history: History, version: Version, final_answers: set[int]) -> Iterator[str]:
    model = Model(history, version)
    for bank in history.banks:
        yield from _check_served(model, bank)
        yield from _check_answers(model, bank, final_answers)
        for state in bank.restored:
            if not model.includes(state):
                yield f"{bank} restored a snapshot with {state} instead of {model.states[state.last]}"


def _check_served(model: Model, bank: Bank) -> Iterator[str]:
    """A member serves only the model's states, with one exception.

    If its rules gave another outcome to a command that was not settled when it started, it may serve the
    result for WINDOW_SECONDS. Time counts only while it can compare its outcomes with all other members'.
    """
    number = model.first_difference(bank)
    deadline = -1.0
    if number is not None and model.positions[number] >= bank.settled_at_start:
        deadline = bank.outcomes[number][1] + WINDOW_SECONDS
    for state, calm_seconds in bank.served:
        is_half_applied = sum(state.balances) != sum(State().balances)
        if not model.includes(state) and (is_half_applied or calm_seconds > deadline):
            yield f"{bank} served {state} instead of {model.states[state.last]}; first difference: {number}"
            return


def _check_answers(model: Model, bank: Bank, final_answers: set[int]) -> Iterator[str]:
    """An answer holds, unless it is not final and other members have overruled the member that gave it."""
    difference = model.first_difference(bank)
    for number, answer in bank.answers.items():
        if (number in model.positions) == (answer == "not appended"):
            yield f"{bank} answered {answer!r} to command {number}, which the log contradicts"
        elif answer in ("accepted", "rejected") and model.is_accepted[number] != (answer == "accepted"):
            is_overruled = difference is not None and model.positions[difference] <= model.positions[number]
            if not is_overruled or number in final_answers:
                yield f"{bank} answered {answer!r} to command {number}, which had the other outcome in the end"
