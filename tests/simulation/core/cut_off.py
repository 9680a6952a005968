"""An isolated leader steps down and answers its clients within three election timeouts (LEADER-4).

This is checked while the network is cut, not after it has healed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from casty.raft.types import Configuration
from tests.simulation.core.cluster_model import has_quorum
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World


class Silence(NamedTuple):
    """A period during which a leader cannot hear from a majority."""

    since: int
    term: int
    heard: frozenset[str]
    """The node ids of the other members that can still reach the leader."""
    configuration: Configuration
    """The leader's configuration when the period began."""


class CutOff:
    """A checker that tracks leaders cut off from a majority, and requires them to step down in time."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._silent: dict[Process, Silence] = {}

    def look(self) -> None:
        """Update the set of isolated leaders after a partition has started or healed."""
        for process in self.world.up():
            configuration = process.chain.configuration
            if process.led and configuration is not None:
                self._look_at(process, configuration)

    def _look_at(self, process: Process, configuration: Configuration) -> None:
        heard, before = self._heard(process, configuration), self._silent.get(process)
        hearing = {server for server in configuration.servers if server.node_id in heard}
        if has_quorum(configuration, {process.server, *hearing}):
            self._silent.pop(process, None)
        elif (
            before is None
            or (before.term, before.configuration) != (process.led, configuration)
            or not heard <= before.heard
        ):
            self._watch(process, heard, configuration)

    def _watch(self, process: Process, heard: frozenset[str], configuration: Configuration) -> None:
        silence = Silence(self.world.schedule.now, process.led, heard, configuration)
        self._silent[process] = silence
        plan = self.world.plan
        timeout = 3 * plan.options.election_ms + plan.drain_lag
        self.world.schedule.after(timeout, self._check, process, silence)

    def _heard(self, process: Process, configuration: Configuration) -> frozenset[str]:
        """Return the node ids of the other members that no partition keeps from reaching `process`."""
        ids = {server.node_id for server in configuration.servers} - {process.server.node_id}
        reaches = self.world.network.reaches
        return frozenset(
            host.node_id for host in self.world.hosts if host.node_id in ids and reaches(host, process.host)
        )

    def _check(self, process: Process, silence: Silence) -> None:
        if self._silent.get(process) is not silence:
            return
        if process.chain.configuration != silence.configuration:
            self.look()  # it changed the members meanwhile, and needs the answers of others now
            return
        del self._silent[process]
        if not process.alive or process.mute or process.paused or process.resumed_at >= silence.since:
            return
        if process.led == silence.term:
            text = f"{process.server} leads term {process.led}, and has heard no majority since {silence.since}"
            raise Violation("a leader cut off gives up", text)
        self.world.clients.require_answers(process, silence.since)
        self.world.tally.add("leaders cut off")
