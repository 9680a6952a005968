"""The exception that the simulator's checkers raise."""


class Violation(AssertionError):
    """A violated invariant. `invariant` is its short name, and `text` gives the evidence."""

    def __init__(self, invariant: str, text: str) -> None:
        self.invariant = invariant
        self.text = text
        super().__init__(f"{invariant}: {text}")
