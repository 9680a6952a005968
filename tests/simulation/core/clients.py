"""Simulated clients, which propose unique commands and check the outcome of each."""

from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING

from casty.raft.events import CommitReported, Committed, Proposed, Role
from casty.raft.types import Entry, EntryKind, Members
from tests.simulation.core.counters import Counters
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.process import Process


@dataclass(slots=True, eq=False)
class Command:
    """A proposed command, with the `outcome` that the server reported: "committed", "refused" or "lost"."""

    number: int
    data: bytes
    process: Process
    outcome: str | None = None
    index: int | None = None
    asked_at: int = 0
    after: dict[Members, int] = field(default_factory=dict["Members", int])
    """For each cluster, the highest index reported to a client as committed when this command was proposed."""


class Clients:
    """The workload generator, which checks that each proposal gets exactly one true outcome (COMMIT-4)."""

    def __init__(self, rng: Random, counters: Counters) -> None:
        self.rng = rng
        self.counters = counters
        self.commands: list[Command] = []
        self._seen: set[bytes] = set()
        """The data of every command that has appeared in any log."""
        self._refused: set[bytes] = set()
        self._acknowledged: dict[Members, int] = {}
        """For each cluster, the highest index that has been reported to a client as committed."""
        self._index_of: dict[bytes, int] = {}
        """The log index of each committed command, keyed by its data."""

    def propose(self, process: Process, bytes_max: int, *, bytes_min: int = 0) -> Command:
        """Propose a new unique command to `process`, padded with `bytes_min` to `bytes_max` bytes."""
        number = len(self.commands)
        padding = self.rng.randint(bytes_min, bytes_max) if bytes_max else 0
        command = Command(number, f"c{number}.".encode() + b"x" * padding, process)
        command.asked_at = process.world.schedule.now
        command.after = dict(self._acknowledged)
        self.commands.append(command)
        self.counters.add("commands proposed")
        process.handle(Proposed(command, command.data))
        return command

    def choose(self, processes: list[Process]) -> Process:
        """Pick the server for the next command, preferring one that believes it is the leader."""
        leaders = [process for process in processes if process.status.role is Role.LEADER]
        return self.rng.choice(leaders if leaders and self.rng.random() < 0.7 else processes)

    # ------------------------------------------------------------------------------------ reported outcomes

    def refused(self, process: Process, proposal: object) -> None:
        command = self._resolve(process, proposal, "refused")
        self._refused.add(command.data)
        if command.data in self._seen:
            raise Violation(
                "refused commands are never appended",
                f"command {command.number} was refused, but appears in a log",
            )

    def lost(self, process: Process, proposal: object) -> None:
        self._resolve(process, proposal, "lost")

    def on_delivered(self, process: Process, effect: Committed) -> None:
        """Mark the proposals in `effect` as committed, and check that each matches the entry at its index."""
        for index, proposal in effect.proposals.items():
            command = self._resolve(process, proposal, "committed")
            command.index = int(index)
            self._require_order(process, command, command.index)
            at = index - effect.first_index
            if not 0 <= at < len(effect.entries) or effect.entries[at].data != command.data:
                text = f"command {command.number} was reported at index {index}, but the batch starts at "
                raise Violation("proposals match their entries", f"{text}{effect.first_index}")
            if process.world.plan.has_forwarders:
                self._answer_forwarder(process, CommitReported(index, effect.entries[at].term))

    def _answer_forwarder(self, leader: Process, report: CommitReported) -> None:
        """Report a commit to a random server of the cluster, as if it had forwarded the command (COMMIT-13).

        The answer may be very late. It crosses partitions, since it does not travel on Raft's connections.
        """
        world = leader.world
        if others := [each for each in world.up() if each is not leader and each.model is leader.model]:
            most = self.rng.choice((world.plan.latency[1], 2 * world.plan.options.election_ms))
            world.schedule.after(self.rng.randint(0, most), self.rng.choice(others).handle, report)
            self.counters.add("commits reported")

    def _require_order(self, process: Process, command: Command, index: int) -> None:
        """Check that a command follows every command that was acknowledged before it was proposed
        (COMMIT-4).
        """
        assert process.model is not None
        origin = process.model.origin
        if index <= command.after.get(origin, 0):
            text = f"command {command.number} is entry {index}; {command.after[origin]} was answered before"
            raise Violation("real-time order", text)
        self._acknowledged[origin] = max(self._acknowledged.get(origin, 0), index)

    def require_answers(self, process: Process, since: int) -> None:
        """Check that each command proposed to `process` up to time `since` has an outcome or is committed."""
        for command in self.commands:
            is_open = command.outcome is None and command.data not in self._index_of
            if command.process is process and command.asked_at <= since and is_open:
                text = f"command {command.number}, asked at {command.asked_at}, of {process.server}"
                raise Violation("an isolated leader answers its clients", text)

    def _resolve(self, process: Process, proposal: object, outcome: str) -> Command:
        assert isinstance(proposal, Command)
        if proposal.outcome is not None or proposal.process is not process:
            text = f"command {proposal.number} was {proposal.outcome}, and now {outcome} by {process.server}"
            raise Violation("exactly one outcome per request", text)
        proposal.outcome = outcome
        self.counters.add(f"outcome {outcome}")
        return proposal

    # ---------------------------------------------------------------------------------- observed log entries

    def appeared(self, data: bytes) -> None:
        if data in self._refused:
            raise Violation(
                "refused commands are never appended", f"{data[:12]!r} was refused, but appears in a log"
            )
        self._seen.add(data)

    def on_committed(self, index: int, entry: Entry) -> None:
        """Record a newly committed entry, and check that no command is committed at two indexes."""
        if entry.kind is not EntryKind.COMMAND:
            return
        first = self._index_of.setdefault(entry.data, index)
        if first != index:
            raise Violation("committed once", f"{entry.data[:12]!r} is entry {first} and entry {index}")
        self.counters.add("commands committed")

    def unanswered(self) -> Command | None:
        """Return the first command that has no outcome although its server is still running, if any."""
        return next((each for each in self.commands if each.outcome is None and each.process.alive), None)

    def require_outcomes(self) -> None:
        """Check that every command has an outcome, unless its server crashed first."""
        if (command := self.unanswered()) is not None:
            raise Violation(
                "exactly one outcome per request",
                f"command {command.number} to {command.process.server} has no outcome",
            )
