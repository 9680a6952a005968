"""Clients that read with ReadIndex, and check that no read misses an earlier commit (READ-1 to READ-3).

They ask every server that believes it is the leader, even if it is paused, isolated or deposed, and one random
server as well. In some seeds, each leader is also asked by another server that names itself as the reader.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from casty.raft.events import Reader, ReadIndex, ReadRequested, Role
from casty.raft.types import Index
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World


@dataclass(slots=True, eq=False)
class Read:
    """A request for a read index, and its answer."""

    number: int
    process: Process
    """The process that received the request."""
    committed: int
    """The highest index committed anywhere in the cluster when the request was made."""
    is_open: bool = True
    index: Index | None = None

    @property
    def has_failed(self) -> bool:
        """Whether the server answered that it is not the leader."""
        return not self.is_open and self.index is None

    def is_served_by(self, process: Process) -> bool:
        """Return whether `process` has applied the log up to the read index, and so may serve the read."""
        return self.index is not None and process.machine.applied >= self.index

    def __str__(self) -> str:
        """Describe the read for the trace."""
        return f"read {self.number}"


class Reads:
    """A workload that requests read indexes at random times and checks each against the committed log."""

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
            for leader in leaders:
                others = [process for process in up if process is not leader]
                if others and self.world.plan.has_readers:
                    self._ask_for_follower(leader, self.rng.choice(others))
        self.start()

    def ask(self, process: Process) -> Read:
        """Request a read index from `process`, and return the `Read` that tracks the answer."""
        read = self._begin(process)
        process.handle(ReadRequested(read))
        return read

    def _ask_for_follower(self, leader: Process, follower: Process) -> None:
        """Request a read index for a read that arrives at `follower` now.

        The request takes time to reach the leader, and either server may change its term meanwhile. It also
        crosses partitions, since it does not travel on Raft's connections.
        """
        read = self._begin(leader)
        reader = Reader(follower.server, follower.boot_id, follower.status.term)
        if self.world.trace is not None:
            self.world.trace.note(follower, f"is the reader of {read}, in term {reader.term}")
        delay = self.rng.randint(*self.world.plan.latency)
        self.world.schedule.after(delay, leader.handle, ReadRequested(read, reader))

    def _begin(self, process: Process) -> Read:
        """Record the start of a read whose index `process` will be asked for."""
        committed = len(process.model.committed) if process.model is not None else 0
        read = Read(len(self.reads), process, committed)
        self.reads.append(read)
        if self.world.trace is not None:
            self.world.trace.note(process, f"gets {read}; {committed} is committed")
        return read

    def answered(self, process: Process, answers: Iterable[ReadIndex]) -> None:
        """Record answers, and check that each index is committed and covers all commits before its request."""
        for answer in answers:
            read = answer.key
            if not isinstance(read, Read) or not read.is_open or read.process is not process:
                raise Violation("one answer to a read", f"{process.server}: {answer}")
            read.is_open = False
            read.index = answer.index
            self.world.counters.add("reads failed" if read.has_failed else "reads")
            if answer.index is None:
                continue
            if answer.index < read.committed:
                text = f"{process.server} gives {read} the index {answer.index}; {read.committed} was committed"
                raise Violation("reads miss nothing", text)
            if answer.index > process.commit:
                text = f"{process.server} gives {read} the index {answer.index}, after {process.commit}"
                raise Violation("reads see only what is committed", text)

    def require_answers(self) -> None:
        """Check that every read has an answer, unless its server crashed or its disk failed."""
        for read in self.reads:
            if read.is_open and read.process.alive and not read.process.has_disk_error:
                raise Violation("one answer to a read", f"{read.process.server} has not answered {read}")
