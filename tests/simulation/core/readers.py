"""Clients of read barriers. They check that the server has all earlier commits (paper §8).

These clients only observe: a seed produces the same history with or without them.
"""

from __future__ import annotations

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

WAITING_MAX = 3
"""The most barriers that may be pending on one server. Beyond that, the oldest is cancelled."""


@dataclass(slots=True, eq=False)
class Reader:
    """A client waiting at a read barrier. The object also serves as the barrier's key."""

    asked_at: int
    settled: dict[Members, int]
    """The number of entries committed in each cluster when the barrier was set."""
    told: int | None = None
    """The term of the first leader request that was sent after the barrier was set and has been received."""


class Readers:
    """A workload that sets read barriers on random servers and checks the index at which each is passed."""
    def __init__(self, world: World, rng: Random) -> None:
        self.world = world
        self.rng = rng
        self.active = True

    def start(self) -> None:
        self.world.schedule.after(self.rng.randint(1, 4 * self.world.plan.command_every), self._ask)

    def _ask(self) -> None:
        if not self.active:
            return
        up = [process for process in self.world.up() if not process.paused]
        if up:
            process = self.rng.choice(up)
            models = self.world.checker.models
            settled = {origin: len(model.settled) for origin, model in models.items()}
            reader = Reader(self.world.schedule.now, settled)
            process.readers.append(reader)
            process.raft.step(BarrierSet(reader), process.clock())
            if len(process.readers) > WAITING_MAX:
                process.raft.step(BarrierLifted(process.readers.pop(0)), process.clock())
        self.start()

    def hears(self, process: Process, event: Event) -> None:
        """Tell the core when an incoming AppendEntries request was sent after a pending barrier was set."""
        match event:
            case Received(sender, AppendEntriesRequest(term=term, seq=seq), Connection() as via):
                sent_at = via.request_left(process, seq)
            case _:
                return
        if process.raft.configuration is None or not accepts_sender(process.raft._state, sender):
            return  # it may be the leader of a cluster that this server never joins
        for reader in process.readers:
            if reader.told is None and sent_at > reader.asked_at and term >= process.raft.status().term:
                reader.told = term
                process.raft.step(BarrierSet(reader, via), process.clock())

    def passed(self, process: Process, passed: Iterable[Passed]) -> None:
        """Check that each passed barrier covers all entries that were committed before it was set.

        Entries committed by a later leader than the one that confirmed the barrier are exempt.
        """
        for reader, index in passed:
            if not isinstance(reader, Reader) or reader not in process.readers:
                raise Violation("barriers are passed once", f"{process.server} passes one that was never set")
            process.readers.remove(reader)
            status, model = process.raft.status(), process.model
            term = status.term if status.role is Role.LEADER else reader.told
            if term is None or model is None:
                raise Violation(
                    "barriers need a leader's word", f"{process.server} passes one at {index} alone"
                )
            if index > status.commit_index:
                raise Violation(
                    "barriers are passed with the commit", f"{index}, while {status.commit_index} is"
                )
            if process.raft._state.options.replace_lost_disks and status.role is not Role.LEADER:
                _require_place(process, model.configuration_at(index))
            for missing in range(reader.settled.get(model.origin, 0), index, -1):
                if model.settled[missing - 1].commit_term <= term:
                    text = (
                        f"{process.server} is at {index}; {missing} was committed before, told in term {term}"
                    )
                    raise Violation("all that was committed is here", text)
            self.world.tally.add("barriers passed")


def _require_place(process: Process, committed: Configuration) -> None:
    """Check that the committed configuration no longer lists a lost disk of this server's node (MEMBERS-12)."""
    same = {server for server in committed.servers if server.node_id == process.server.node_id}
    if same - {process.server}:
        text = f"{process.server} passes a barrier, and the members are {describe(committed)}"
        raise Violation("ready servers have their place", text)
