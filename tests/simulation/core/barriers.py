"""Simulated clients that wait at read barriers, as linearizable reads do (paper §8).

A server passes a barrier by naming a log index that is safe to read at, which must include all earlier commits.
These clients only observe: a seed produces the same history with or without them.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from casty.raft.events import BarrierLifted, BarrierSet, Event, Passed, Received, Role
from casty.raft.membership import accepts_sender
from casty.raft.messages import AppendEntriesRequest
from casty.raft.types import Configuration, Members
from tests.simulation.core.cluster_model import describe
from tests.simulation.core.network import Connection
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World

PENDING_MAX = 3
"""The maximum number of pending barriers on one server. Beyond that, the oldest is cancelled."""


@dataclass(slots=True, eq=False)
class Barrier:
    """A simulated linearizable read, which waits until its server names a log index that is safe to read at.

    The object is also the key that identifies the read to the Raft core.
    """

    set_at: int
    committed: dict[Members, int]
    """The number of entries committed in each cluster when the barrier was set."""
    confirmed_term: int | None = None
    """The term of the first leader request that was sent after the barrier was set and has been received."""


class Barriers:
    """A workload that asks random servers for a log index that is safe to read at, and checks each answer.

    Such a request is a read barrier, and the server passes it by answering.
    """

    def __init__(self, world: World, rng: Random) -> None:
        self.world = world
        self.rng = rng
        self.active = True

    def start(self) -> None:
        self.world.schedule.after(self.rng.randint(1, 4 * self.world.plan.command_every), self._set_barrier)

    def _set_barrier(self) -> None:
        if not self.active:
            return
        up = [process for process in self.world.up() if not process.paused]
        if up:
            process = self.rng.choice(up)
            models = self.world.checker.models
            committed = {origin: len(model.committed) for origin, model in models.items()}
            barrier = Barrier(self.world.schedule.now, committed)
            process.barriers.append(barrier)
            process.raft.step(BarrierSet(barrier), process.clock())
            if len(process.barriers) > PENDING_MAX:
                process.raft.step(BarrierLifted(process.barriers.pop(0)), process.clock())
        self.start()

    def on_event(self, process: Process, event: Event) -> None:
        """Tell a follower's Raft core when a leader has confirmed its waiting reads, as a real node would.

        An AppendEntries request confirms the reads that began before it was sent. For each, the core gets a
        second `BarrierSet` event, which names the leader's connection.
        """
        match event:
            case Received(sender, AppendEntriesRequest(term=term, seq=seq), Connection() as via):
                sent_at = via.request_sent_at(process, seq)
            case _:
                return
        if process.raft.configuration is None or not accepts_sender(process.raft._state, sender):
            return  # it may be the leader of a cluster that this server never joins
        for barrier in process.barriers:
            if (
                barrier.confirmed_term is None
                and sent_at > barrier.set_at
                and term >= process.raft.status().term
            ):
                barrier.confirmed_term = term
                process.raft.step(BarrierSet(barrier, via), process.clock())

    def passed(self, process: Process, passed: Iterable[Passed]) -> None:
        """Check the log index that a server has declared safe for each waiting read, or raise `Violation`.

        A leader must have confirmed the read, and the index must be committed. It must cover every entry
        committed before the read began, except by a leader of a later term than the confirming one.
        """
        for barrier, index in passed:
            if not isinstance(barrier, Barrier) or barrier not in process.barriers:
                raise Violation(
                    "barriers are passed once", f"{process.server} passed a barrier that is not pending"
                )
            process.barriers.remove(barrier)
            status = process.raft.status()
            model = process.model
            term = status.term if status.role is Role.LEADER else barrier.confirmed_term
            if term is None or model is None:
                raise Violation(
                    "barriers need a leader's confirmation",
                    f"{process.server} passed a barrier at {index} without a leader",
                )
            if index > status.commit_index:
                raise Violation(
                    "barriers are passed with the commit",
                    f"passed at {index}, but the commit index is {status.commit_index}",
                )
            if process.raft._state.options.replace_lost_disks and status.role is not Role.LEADER:
                _require_disk_replaced(process, model.configuration_at(index))
            for missing in range(barrier.committed.get(model.origin, 0), index, -1):
                if model.committed[missing - 1].commit_term <= term:
                    text = f"{process.server} passed at {index} in term {term}, but {missing} was committed"
                    raise Violation("barriers cover earlier commits", text)
            self.world.counters.add("barriers passed")


def _require_disk_replaced(process: Process, committed: Configuration) -> None:
    """Raise `Violation` if a server serves a read before it has replaced its node's lost disk (MEMBERS-12).

    That is so if the committed membership still lists another server with the same node id.
    """
    same = {server for server in committed.servers if server.node_id == process.server.node_id}
    if same - {process.server}:
        text = f"{process.server} passes a barrier, and the members are {describe(committed)}"
        raise Violation("barriers wait for disk replacement", text)
