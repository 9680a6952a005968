"""Inject temporary faults into a simulation at random times."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Any

from casty.testing.sim.computers import Computers
from casty.testing.sim.process import Host

FAULTS = (
    "kill",
    "kill the leader",
    "power cut",
    "power cut for all",
    "restart",
    "pause",
    "pause the leader",
    "split",
    "isolate the leader",
    "one way",
    "reset",
    "half open",
    "slow disk",
    "disk error",
    "failed sync",
)
"""The kinds of fault. Each is implemented by the `Faults` method with the matching name."""

RESTART_SECONDS = 0.1


class Faults:
    """Injects random faults of the given kinds into a simulation.

    The `every` argument sets the average interval between faults, and `length` their duration, in seconds.
    """

    def __init__(
        self,
        computers: Computers[Any],
        seed: object,
        kinds: Sequence[str],
        every: float,
        length: float,
    ) -> None:
        self._computers = computers
        self._kinds = kinds
        self._every = every
        self._mean_length = length
        self.counts: Counter[str] = Counter()
        """The number of injected faults, by kind."""
        self._random = Random(f"{seed} nemesis")
        self._is_active = False

    def start(self) -> None:
        self._is_active = True
        self._computers.restarts_after = self._length
        self._later(self._every, self._strike)

    def stop(self) -> None:
        """Stop injecting faults, heal the network, repair the disks and restart stopped nodes."""
        self._is_active = False
        self._computers.restarts_after = lambda: RESTART_SECONDS  # an earlier disk fault may still surface
        self._computers.note("--- all is well again")
        self._computers.network.heal_all()
        for host in self._computers.hosts:
            host.disk.repair()
            self._computers.start(host)

    def _later(self, seconds: float, act: Callable[[], object]) -> None:
        delay = self._random.uniform(0, 2 * seconds)
        self._computers.clock.after(delay, lambda: act() if self._is_active else None)

    def _length(self) -> float:
        return self._random.uniform(0.01, 2 * self._mean_length)

    def _strike(self) -> None:
        kind = self._random.choice(self._kinds)
        self._computers.note(f"--- {kind}")
        if getattr(self, "_" + kind.replace(" ", "_"))():
            self.counts[f"fault: {kind}"] += 1
        self._later(self._every, self._strike)

    def _any(self) -> Host | None:
        up = [host for host in self._computers.hosts if host.process is not None]
        return self._random.choice(up) if up else None

    # ---------------------------------------------------------------------------------------------- processes

    def _kill(self) -> bool:
        return self._end(self._any(), power=False)

    def _kill_the_leader(self) -> bool:
        return self._end(self._computers.leader, power=self._random.random() < 0.5)

    def _power_cut(self) -> bool:
        return self._end(self._any(), power=True)

    def _power_cut_for_all(self) -> bool:
        ended = [self._end(host, power=True) for host in self._computers.hosts]
        return any(ended)

    def _end(self, host: Host | None, *, power: bool) -> bool:
        if host is None or host.process is None:
            return False
        self._computers.kill(host, power=power)
        return True

    def _restart(self) -> bool:
        """Restart a random node gracefully, as in a rolling upgrade."""
        host = self._any()
        if host is None:
            return False
        program = self._computers.programs.get(host)
        if program is not None:
            program.leave()
        return program is not None

    def _pause(self) -> bool:
        return self._stop(self._any())

    def _pause_the_leader(self) -> bool:
        return self._stop(self._computers.leader)

    def _stop(self, host: Host | None) -> bool:
        if host is None or host.process is None:
            return False
        host.process.pause(self._length())
        return True

    # ------------------------------------------------------------------------------------------------- disks

    def _slow_disk(self) -> bool:
        host = self._random.choice(self._computers.hosts)
        host.disk.stalled_until = self._computers.clock.now + self._length()
        return True

    def _disk_error(self) -> bool:
        host = self._any()
        if host is None:
            return False
        host.disk.is_failing = True
        return True

    def _failed_sync(self) -> bool:
        """Fail one fsync. As on Linux, the error is reported once and the pages are then marked clean."""
        host = self._any()
        if host is None:
            return False
        host.disk.files.failing_syncs = 1
        host.disk.has_failed = True
        return True

    # ------------------------------------------------------------------------------------------- the network

    def _split(self) -> bool:
        hosts = self._random.sample(self._computers.hosts, len(self._computers.hosts))
        middle = self._random.randint(1, max(1, len(hosts) - 1))
        return self._cut(_both_ways(hosts[:middle], hosts[middle:]))

    def _isolate_the_leader(self) -> bool:
        leader = self._computers.leader
        return leader is not None and self._cut(_both_ways([leader], self._computers.hosts))

    def _one_way(self) -> bool:
        if len(self._computers.hosts) < 2:
            return False
        source, target = self._random.sample(self._computers.hosts, 2)
        return self._cut([(source.address, target.address)])

    def _cut(self, ways: list[tuple[str, str]]) -> bool:
        for way in ways:
            self._computers.network.cut(*way)

        def heal() -> None:
            for way in ways:
                self._computers.network.heal(*way)

        self._computers.clock.after(self._length(), heal)
        return bool(ways)

    def _reset(self) -> bool:
        return self._break(both=True)

    def _half_open(self) -> bool:
        """Reset connections at one end only, leaving them half-open."""
        return self._break(both=False)

    def _break(self, *, both: bool) -> bool:
        host = self._any()
        ends = [end for end in host.interface.ends if hasattr(end, "peer")] if host is not None else []
        if not ends:
            return False
        for end in self._random.sample(ends, self._random.randint(1, len(ends))):
            end.reset()
            if both:
                end.peer.reset()
        return True


def _both_ways(some: Iterable[Host], others: Iterable[Host]) -> list[tuple[str, str]]:
    pairs = [(one.address, other.address) for one in some for other in others if one is not other]
    return [*pairs, *((other, one) for one, other in pairs)]
