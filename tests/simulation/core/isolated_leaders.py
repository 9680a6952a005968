"""Checks that an isolated leader steps down and answers its clients (LEADER-4).

The leader must do both within three election timeouts, while the network is still partitioned.
"""

from typing import TYPE_CHECKING, NamedTuple

from casty.raft.types import Configuration
from tests.simulation.core.cluster_model import has_quorum
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World


class Isolation(NamedTuple):
    """A period during which a leader cannot hear from a majority."""

    since: int
    term: int
    reachable: frozenset[str]
    """The node ids of the other members that can still reach the leader."""
    configuration: Configuration
    """The leader's configuration when the period began."""


class IsolatedLeaders:
    """A checker that tracks leaders cut off from a majority, and requires them to step down in time."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._isolated: dict[Process, Isolation] = {}

    def update(self) -> None:
        """Update the set of isolated leaders after a partition has started or healed."""
        for process in self.world.up():
            configuration = process.chain.configuration
            if process.led_term and configuration is not None:
                self._update_leader(process, configuration)

    def _update_leader(self, process: Process, configuration: Configuration) -> None:
        reachable = self._reachable(process, configuration)
        before = self._isolated.get(process)
        reachable_servers = {server for server in configuration.servers if server.node_id in reachable}
        if has_quorum(configuration, {process.server, *reachable_servers}):
            self._isolated.pop(process, None)
        elif (
            before is None
            or (before.term, before.configuration) != (process.led_term, configuration)
            or not reachable <= before.reachable
        ):
            self._schedule_check(process, reachable, configuration)

    def _schedule_check(
        self, process: Process, reachable: frozenset[str], configuration: Configuration
    ) -> None:
        isolation = Isolation(self.world.schedule.now, process.led_term, reachable, configuration)
        self._isolated[process] = isolation
        plan = self.world.plan
        timeout = 3 * plan.options.election_ms + plan.drain_lag
        self.world.schedule.after(timeout, self._check, process, isolation)

    def _reachable(self, process: Process, configuration: Configuration) -> frozenset[str]:
        """Return the node ids of the other members that no partition keeps from reaching `process`."""
        ids = {server.node_id for server in configuration.servers} - {process.server.node_id}
        reaches = self.world.network.reaches
        return frozenset(
            host.node_id for host in self.world.hosts if host.node_id in ids and reaches(host, process.host)
        )

    def _check(self, process: Process, isolation: Isolation) -> None:
        if self._isolated.get(process) is not isolation:
            return
        if process.chain.configuration != isolation.configuration:
            self.update()  # the membership has changed, so the leader needs a different quorum
            return
        del self._isolated[process]
        if (
            not process.alive
            or process.has_disk_error
            or process.paused
            or process.resumed_at >= isolation.since
        ):
            return
        if process.led_term == isolation.term:
            text = f"{process.server} leads term {process.led_term} with no quorum since {isolation.since}"
            raise Violation("an isolated leader steps down", text)
        self.world.clients.require_answers(process, isolation.since)
        self.world.counters.add("leaders cut off")
