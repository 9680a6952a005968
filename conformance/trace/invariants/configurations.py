"""Tracks the configurations that a server may be using, and computes quorums (MEMBERS-2, MEMBERS-3)."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from conformance.trace.invariants.leader_term import Terms
from conformance.wire.message import Configuration, Server


class _Placed(NamedTuple):
    """A configuration with the index and term of the log entry or snapshot that contains it."""

    end: int
    """The index of the configuration entry, or the last index of the snapshot."""
    term: int
    configuration: Configuration


class Configurations:
    """The configurations that one server has sent or been sent, any of which it may be using.

    The trace cannot tell which one is in force, because requests may be lost and entries may be truncated.
    """

    def __init__(self) -> None:
        self._placed: list[_Placed] = []

    def add(self, index: int, term: int, configuration: Configuration) -> None:
        """Record a configuration that appears at the given log index and term."""
        new = _Placed(index, term, configuration)
        if new not in self._placed:
            self._placed.append(new)
            self._placed.sort(key=lambda placed: placed[:2])

    def settle(self, index: int, terms: Terms) -> None:
        """Discard the configurations that a committed one has replaced.

        Args:
            index: An index up to which the server knows that its log is committed.
            terms: The terms of the log that the server holds up to that index.
        """
        for at, placed in reversed([*enumerate(self._placed)]):
            run = terms.run_at(placed.end) if placed.end <= index else None
            if run is not None and run.term == placed.term:
                del self._placed[:at]
                return

    def possible(self, committed: int) -> list[Configuration]:
        """Return the configurations that the server may be using if its commit index is at most `committed`.

        A leader leaves a joint configuration as soon as that is committed (MEMBERS-8), so the successor is
        included
        even if it has not been sent yet.
        """
        found = [placed.configuration for placed in self._placed]
        ended = [each.configuration for each in self._placed if each.end <= committed]
        return found + [joint._replace(outgoing=()) for joint in ended if joint.outgoing]


def is_quorum(configuration: Configuration, servers: Collection[Server]) -> bool:
    """Return whether `servers` are a majority of the voters, and of the outgoing voters if any."""
    return quorum_index(configuration, dict.fromkeys(servers, 1)) > 0


def quorum_index(configuration: Configuration, matches: Mapping[Server, float]) -> float:
    """Return the highest index that a quorum has acknowledged, given each server's match index."""
    return min(
        sorted((matches.get(server, 0) for server in servers), reverse=True)[len(servers) // 2]
        for servers in (configuration.voters, configuration.outgoing)
        if servers
    )


def describe_quorum(configuration: Configuration) -> str:
    """Describe a configuration's quorum, as in "2 of n1, n2, n3"."""
    lists = [servers for servers in (configuration.voters, configuration.outgoing) if servers]
    return " and ".join(
        f"{len(servers) // 2 + 1} of {', '.join(server.node_id for server in servers)}" for servers in lists
    )


ALL = math.inf
"""The match index assumed for the leader itself, because no message shows how much of its log is durable."""
