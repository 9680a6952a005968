"""A fault that keeps one server down until every other server that it knows has been replaced.

If the server has only locked a member list, it must then accept a leader that is not on the list (FORM-7). If
it has a log, the leader is stopped permanently, so it must vote for a server that its log does not name
(MEMBERS-4).
"""

from collections.abc import Collection
from typing import TYPE_CHECKING

from casty.raft.events import Role
from casty.raft.types import ServerId

if TYPE_CHECKING:
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World


def is_locked(process: Process) -> bool:
    """Return whether the server has durably locked a member list for cluster formation, but has no log yet."""
    return bool(process.raft._state.disk.hard.lock) and not process.chain.last


class LeftBehind:
    """A fault that crashes a server, replaces all the members that it knows, and then restarts it."""

    def __init__(self, world: World, process: Process) -> None:
        self.world = world
        self.host = process.host
        self.server = process.server
        configuration = process.chain.configuration
        self.has_log = configuration is not None
        self.known: Collection[ServerId] = process.raft._state.disk.hard.lock or ()
        if configuration is not None:
            self.known = configuration.servers
        world.counters.add("servers left behind")
        self.host.crash(power=False)
        self._replace_next()

    def _replace_next(self) -> None:
        """Replace one more member that the crashed server knows, or restart the server if none remain."""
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
                self.world.counters.add("servers restarted among new members")
                self.host.start()
                if self.has_log and self.world.can_do_without(leader.server):
                    leader.host.crash(power=False)
                    leader.host.stopped = True
                return
            self.world.changes.replace_one(leader, configuration, [each.node_id for each in others])
        self.world.schedule.after(2 * self.world.plan.options.election_ms, self._replace_next)
