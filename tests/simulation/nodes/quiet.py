"""The last part of a run: nothing is wrong and no user calls, so the nodes alone repair what breaks now.

Work hides some bugs. The next command completes what a snapshot left open, and the next list of peers makes a
node dial.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

from casty.testing.sim.network import End
from casty.testing.sim.process import Host
from tests.simulation.nodes.cluster import Cluster
from tests.simulation.nodes.member import PORT, Member

ANSWER_SECONDS = 6.0
"""The longest timeout of a user's call, and a second."""
STABLE_SECONDS = 6.0
"""After this, a node dials at once when it loses a connection (spec PEER-5)."""
REDIAL_SECONDS = 1.0
ONE_WAY_SECONDS = 2.0
"""After this, a node that cannot dial another one uses the connections of that one (spec PEER-13)."""
READY_SECONDS = 5.0
CHANGE_SECONDS = 10.0
REPEATED = 300
"""So many commands may have to be applied again after a start."""
BOOT_SECONDS = 1.0
"""After a power cut, until the program runs again."""
SILENT_SECONDS = 7.0
"""After a power cut, until all nodes have noticed it (spec PEER-9)."""


class Quiet:
    """Checks one step after the other. `let_pass` lets time pass and returns whether something broke."""

    def __init__(self, cluster: Cluster, let_pass: Callable[[float], bool]) -> None:
        self._cluster = cluster
        self._let_pass = let_pass
        self._rng = Random(f"{cluster.plan.seed} quiet")

    def run(self) -> bool:
        """Returns whether every node did what it should."""
        return (
            self._calls_end()
            and not self._let_pass(STABLE_SECONDS)
            and self._connections_return()
            and not self._let_pass(ONE_WAY_SECONDS)
            and self._a_member_returns()
            and self._a_disk_is_replaced()
            and self._a_computer_stays_off()
        )

    def _calls_end(self) -> bool:
        """The users make no new calls, and get an answer to each old one."""
        self._cluster.has_users = False
        for member in self._cluster.programs.values():
            member.works = False
        history = self._cluster.history
        if not self._until(ANSWER_SECONDS, lambda: not history.open_calls):
            history.violate("healthy nodes answer", f"{history.open_calls[0]} is open, and nothing is wrong")
        return history.broken is None

    def _connections_return(self) -> bool:
        """One computer loses all its connections, and has the same ones again soon."""
        host = self._rng.choice(self._cluster.hosts)
        before = _connections(host)
        for end in _ends(host):
            end.reset()
            end.peer.reset()
        if not self._until(REDIAL_SECONDS, lambda: _connections(host) == before):
            text = f"{host.address} had {before}; {REDIAL_SECONDS:g} s after a reset {_connections(host)}"
            self._cluster.history.violate("lost connections are dialled again", text)
        return self._cluster.history.broken is None

    def _any_follower(self) -> Host:
        """Or the only member."""
        hosts = self._cluster.hosts[: self._cluster.plan.size]
        return self._rng.choice([host for host in hosts if host is not self._cluster.leader] or hosts)

    def _a_member_returns(self) -> bool:
        """The power of a member fails just after a snapshot. It comes back and is ready, although no command
        follows, and all nodes talk to it."""
        host = self._any_follower()
        if not self._call(host, READY_SECONDS, lambda member: member.save_state()):
            return False
        self._cluster.kill(host, power=True)
        applying = REPEATED * self._cluster.plan.apply_seconds
        return (
            self._until(BOOT_SECONDS, lambda: host in self._cluster.programs)
            and self._call(host, READY_SECONDS + applying, lambda member: member.become_ready())
            and self._call(host, READY_SECONDS, lambda member: member.ask_all())
        )

    def _a_disk_is_replaced(self) -> bool:
        """A member returns with an empty disk. A call on any node adds it again, and it becomes ready."""
        cluster = self._cluster
        if not cluster.plan.change_every:
            return True
        host, other = self._any_follower(), self._rng.choice(cluster.hosts)
        cluster.is_well = False
        cluster.kill(host, power=True)
        host.disk.replace()
        name = f"n{cluster.hosts.index(host) + 1}"
        is_ready = (
            self._until(BOOT_SECONDS, lambda: host in cluster.programs)
            and not self._let_pass(STABLE_SECONDS)
            and self._call(other, CHANGE_SECONDS, lambda member: member.add_member(name))
            and self._call(host, READY_SECONDS, lambda member: member.become_ready())
            and self._call(host, READY_SECONDS, lambda member: member.ask_all())
        )
        cluster.is_well = True
        return is_ready

    def _a_computer_stays_off(self) -> bool:
        """The last computer has no power. So the others try to dial it when they are told to leave."""
        self._cluster.restarts_after = None
        if len(self._cluster.hosts) == 1 or self._rng.random() < 0.5:
            return True
        self._cluster.is_well = False
        self._cluster.kill(self._cluster.hosts[-1], power=True)
        return not self._let_pass(SILENT_SECONDS)

    def _call(self, host: Host, seconds: float, work: Callable[[Member], Coroutine[Any, Any, None]]) -> bool:
        """Lets the program there do something, and returns whether it succeeded in time."""
        member, history = self._cluster.programs[host], self._cluster.history
        task = member.do(work(member))
        if not self._until(seconds, task.done):
            history.violate("healthy nodes answer", f"{member.name} has not ended {task.get_name()}")
        elif (error := task.exception()) is not None:
            history.violate("healthy nodes answer", f"{member.name}: {task.get_name()}: {error!r}")
        return history.broken is None

    def _until(self, seconds: float, condition: Callable[[], bool]) -> bool:
        """Lets time pass until the condition holds, and returns whether it does in time."""
        clock = self._cluster.clock
        return clock.run(clock.now + seconds, condition)


def _connections(host: Host) -> Counter[tuple[str, bool]]:
    """How many there are with each computer, dialled (True) and accepted."""
    return Counter((end.there.host, end.there.port == PORT) for end in _ends(host))


def _ends(host: Host) -> list[End]:
    """Those of its connections; an attempt to make one has no other end."""
    return [end for end in host.interface.ends if hasattr(end, "peer")]
