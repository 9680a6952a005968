"""`Meter` counts the messages, failures and busy time of actors, for each class.

A clock call for each message would cost a fifth of a local send. So a cell only reports when it begins and ends
a batch of messages, and `Meter.read` adds the batches that are still open.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from time import perf_counter
from typing import Protocol

from casty.runtime.mailbox import BATCH_SIZE


@dataclass(slots=True)
class Totals:
    """What the actors of one class have done."""

    messages: int = 0
    failures: int = 0
    application_errors: int = 0
    restarts: int = 0
    seconds: float = 0.0


class Metered(Protocol):
    """What a `Meter` needs of a cell."""

    @property
    def kind(self) -> type: ...

    left: int
    """How many more messages its batch may have."""
    mark: tuple[float, int] | None
    """The time and `left` up to which its batch is counted; None without a batch."""


class Meter:
    """The totals of one system, from the moment at which a collector asks for them."""

    def __init__(self) -> None:
        self.totals: defaultdict[type, Totals] = defaultdict(Totals)

    def begin(self, cell: Metered) -> None:
        """Notes that the cell begins a batch."""
        cell.left = BATCH_SIZE
        cell.mark = perf_counter(), BATCH_SIZE

    def end(self, cell: Metered) -> None:
        """Counts the cell's batch, if it has one."""
        if (mark := cell.mark) is not None:
            totals, cell.mark = self.totals[cell.kind], None
            totals.seconds += perf_counter() - mark[0]
            totals.messages += mark[1] - cell.left

    def read(self, busy: Iterable[Metered]) -> dict[type, Totals]:
        """The totals, with all that these cells have done so far."""
        for cell in busy:
            if cell.mark is not None:
                self.end(cell)
                cell.mark = perf_counter(), cell.left
        return self.totals
