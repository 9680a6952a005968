"""`Meter` counts the messages, failures and busy time of actors, for each class.

Reading the clock for every message would add 20% to a local send. Instead, cells report the start and end of
each batch of messages, and `Meter.read` adds the batches that are still in progress.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from time import perf_counter
from typing import Protocol

from casty.runtime.mailbox import BATCH_SIZE


@dataclass(slots=True)
class Totals:
    """Cumulative statistics for all actors of one class."""

    messages: int = 0
    failures: int = 0
    application_errors: int = 0
    restarts: int = 0
    seconds: float = 0.0


class Metered(Protocol):
    """The attributes of an actor's cell that `Meter` uses."""

    @property
    def kind(self) -> type: ...

    batch_remaining: int
    """The number of messages remaining in the current batch."""
    last_measurement: tuple[float, int] | None
    """The time and the value of `batch_remaining` at the last measurement, or None between batches."""


class Meter:
    """Accumulates a system's actor statistics by class, once metrics have been enabled."""

    def __init__(self) -> None:
        self.totals: defaultdict[type, Totals] = defaultdict(Totals)

    def begin(self, cell: Metered) -> None:
        """Start timing a batch of messages."""
        cell.batch_remaining = BATCH_SIZE
        cell.last_measurement = perf_counter(), BATCH_SIZE

    def end(self, cell: Metered) -> None:
        """Add the cell's current batch of messages, if any, to the totals."""
        if cell.last_measurement is None:
            return
        started_at, remaining_at_start = cell.last_measurement
        cell.last_measurement = None
        totals = self.totals[cell.kind]
        totals.seconds += perf_counter() - started_at
        totals.messages += remaining_at_start - cell.batch_remaining

    def read(self, busy: Iterable[Metered]) -> dict[type, Totals]:
        """Return the totals by actor class, including the unfinished batches of the `busy` cells."""
        for cell in busy:
            if cell.last_measurement is not None:
                self.end(cell)
                cell.last_measurement = perf_counter(), cell.batch_remaining
        return self.totals
