"""Users who read with ReadIndex, and miss nothing that was committed before (spec READ-1 to READ-3).

They ask every server that believes it leads, even one that is paused, cut off or replaced, and also others. The
index is checked: any server that has applied the log up to there has all that was committed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from casty.raft.events import ReadIndex, ReadRequested, Role
from casty.raft.types import Index
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World


@dataclass(slots=True, eq=False)
class Read:
    """A request for a read index, and the answer."""

    number: int
    process: Process
    """The server that was asked."""
    committed: int
    """The last entry of its cluster that was committed before, as far as any server knew."""
    is_open: bool = True
    index: Index | None = None

    @property
    def has_failed(self) -> bool:
        """The server said that it does not lead."""
        return not self.is_open and self.index is None

    def is_served_by(self, process: Process) -> bool:
        """Whether the user may read there now."""
        return self.index is not None and process.machine.applied >= self.index

    def __str__(self) -> str:
        """As the transcript shows it."""
        return f"read {self.number}"


class Reads:
    """Reads at random moments, and compares each index with what was committed."""

    def __init__(self, world: World, rng: Random) -> None:
        self.world = world
        self.rng = rng
        self.active = True
        self.reads: list[Read] = []

    def start(self) -> None:
        if self.world.plan.read_every:
            self.world.schedule.after(self.rng.randint(1, 2 * self.world.plan.read_every), self._read)

    def _read(self) -> None:
        if not self.active:
            return
        up = self.world.up()
        if up:
            leaders = [process for process in up if process.status.role is Role.LEADER]
            for process in (*leaders, self.rng.choice(up)):
                self.ask(process)
        self.start()

    def ask(self, process: Process) -> Read:
        """Asks a server for a read index."""
        committed = len(process.model.settled) if process.model is not None else 0
        read = Read(len(self.reads), process, committed)
        self.reads.append(read)
        if self.world.trace is not None:
            self.world.trace.note(process, f"gets {read}; {committed} is committed")
        process.happen(ReadRequested(read))
        return read

    def answered(self, process: Process, answers: Iterable[ReadIndex]) -> None:
        """The index is that of a committed entry, and not lower than any that was committed before the read."""
        for answer in answers:
            read = answer.key
            if not isinstance(read, Read) or not read.is_open or read.process is not process:
                raise Violation("one answer to a read", f"{process.server}: {answer}")
            read.is_open, read.index = False, answer.index
            self.world.tally.add("reads failed" if read.has_failed else "reads")
            if answer.index is None:
                continue
            if answer.index < read.committed:
                text = f"{process.server} gives {read} the index {answer.index}; {read.committed} was committed"
                raise Violation("reads miss nothing", text)
            if answer.index > process.commit:
                text = f"{process.server} gives {read} the index {answer.index}, after {process.commit}"
                raise Violation("reads see only what is committed", text)

    def require_answers(self) -> None:
        """In the end every read has an answer, unless its server has ended."""
        for read in self.reads:
            if read.is_open and read.process.alive and not read.process.mute:
                raise Violation("one answer to a read", f"{read.process.server} has not answered {read}")
