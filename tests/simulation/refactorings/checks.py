"""Compare what a version has read with the model's prediction."""

from collections import Counter
from dataclasses import dataclass, field

from tests.simulation.refactorings.model import Reading


class ViolationError(Exception):
    """A disagreement with the model. The arguments are the violated rule and the evidence."""


@dataclass
class Checks:
    """The event counts and the trace of one seed."""

    counts: Counter[str]
    trace: list[str] = field(default_factory=list[str])

    def check_read(self, what: str, reading: Reading, expected: object, found: object) -> bool:
        """Check a decoded value against the model, and return whether it was read.

        `found` is an exception if the value was refused.
        """
        is_read = not isinstance(found, Exception)
        self.counts[f"{what}: {'read' if is_read else 'refused'}"] += 1
        label = reading.reader.label
        show = reading.reader.expression
        case = f"version {label}\nexpects {show(expected)}\nbut got {show(found)}"
        if is_read and found != expected:
            raise ViolationError(f"{what}: read as a different value", case)
        if not is_read and reading.is_promised:
            raise ViolationError(f"{what}: refused although the manual promises it", case)
        return is_read
