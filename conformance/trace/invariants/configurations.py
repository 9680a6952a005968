"""The configurations that may be in force at a server, and their quorums (MEMBERS-2, MEMBERS-3)."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from conformance.trace.invariants.leader_term import Terms
from conformance.wire.message import Configuration, Server


class _Placed(NamedTuple):
    """A configuration with its position."""

    end: int
    """The index of the entry, or the last one of the snapshot"""
    term: int
    configuration: Configuration


class Configurations:
    """What one server sent or was sent. It has one of them in force, because requests may be lost or refused,
    and entries may be removed."""

    def __init__(self) -> None:
        self._placed: list[_Placed] = []

    def add(self, index: int, term: int, configuration: Configuration) -> None:
        new = _Placed(index, term, configuration)
        if new not in self._placed:
            self._placed.append(new)
            self._placed.sort(key=lambda placed: placed[:2])

    def settle(self, index: int, terms: Terms) -> None:
        """The server knows that its log is committed up to `index`, and has the terms of this leader's log. So
        nothing brings back a configuration that was replaced before."""
        for at, placed in reversed([*enumerate(self._placed)]):
            run = terms.run_at(placed.end) if placed.end <= index else None
            if run is not None and run.term == placed.term:
                del self._placed[:at]
                return

    def possible(self, committed: int) -> list[Configuration]:
        """Those that may be in force if the server may know that its log is committed up to `committed`.

        A leader ends a joint configuration as soon as that is committed (MEMBERS-8), perhaps before it sends
        the entry.
        """
        found = [placed.configuration for placed in self._placed]
        ended = [each.configuration for each in self._placed if each.end <= committed]
        return found + [joint._replace(outgoing=()) for joint in ended if joint.outgoing]


def is_quorum(configuration: Configuration, servers: Collection[Server]) -> bool:
    """Whether these servers are a majority of the voters, and of the outgoing servers if there are any."""
    return reached(configuration, dict.fromkeys(servers, 1)) > 0


def reached(configuration: Configuration, matches: Mapping[Server, float]) -> float:
    """The highest index up to which a quorum has the log."""
    return min(
        sorted((matches.get(server, 0) for server in servers), reverse=True)[len(servers) // 2]
        for servers in (configuration.voters, configuration.outgoing)
        if servers
    )


def shown(configuration: Configuration) -> str:
    """How many servers are a quorum, as text."""
    lists = [servers for servers in (configuration.voters, configuration.outgoing) if servers]
    return " and ".join(
        f"{len(servers) // 2 + 1} of {', '.join(server.node_id for server in servers)}" for servers in lists
    )


ALL = math.inf
"""The match of a leader with itself: no message shows how much of its log is durable."""
