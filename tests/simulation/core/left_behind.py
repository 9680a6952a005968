"""A server is down until all others that it knows are replaced.

If it has only locked a list, it must hear leaders that are not on the list (spec FORM-7). If it has a log, it
must vote for a server that the log does not name (MEMBERS-4), because the leader is lost for good.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from casty.raft.events import Role
from casty.raft.types import ServerId

if TYPE_CHECKING:
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World


def is_locked(process: Process) -> bool:
    """Whether its disk has a list that it has voted for, and no log."""
    return bool(process.raft._state.disk.hard.lock) and not process.chain.last


class LeftBehind:
    """Begins with a server that is LOCKED or has a log. Ends when that is back, or with the faults."""

    def __init__(self, world: World, process: Process) -> None:
        self.world = world
        self.host = process.host
        self.server = process.server
        configuration = process.chain.configuration
        self.has_log = configuration is not None
        self.known: Collection[ServerId] = process.raft._state.disk.hard.lock or ()
        if configuration is not None:
            self.known = configuration.servers
        world.tally.add("servers left behind")
        self.host.crash(power=False)
        self._go_on()

    def _go_on(self) -> None:
        """Replaces the next server that it knows, or starts the one that was left behind."""
        if not self.world.nemesis.active or self.host.up is not None:
            return
        leaders = [process for process in self.world.up() if process.status.role is Role.LEADER]
        for leader in leaders[:1]:
            configuration = leader.chain.configuration
            assert configuration is not None
            others = [
                each for each in sorted(configuration.servers) if each in self.known and each != self.server
            ]
            if not others:
                self.world.tally.add("servers back among strangers")
                self.host.start()
                if self.has_log and self.world.can_do_without(leader.server):
                    leader.host.crash(power=False)
                    leader.host.stopped = True
                return
            self.world.changes.replace_one(leader, configuration, [each.node_id for each in others])
        self.world.schedule.after(2 * self.world.plan.options.election_ms, self._go_on)
