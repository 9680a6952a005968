"""Tracks the configurations that a server may be using, and computes quorums (MEMBERS-2, MEMBERS-3)."""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from conformance.trace.invariants.leader_term import Position, Terms
from conformance.wire.message import Configuration, Server


class _Placed(NamedTuple):
    """A configuration with the index and term of the log entry or snapshot that contains it."""

    end: int
    """The index of the configuration entry, or the last index of the snapshot."""
    term: int
    configuration: Configuration


class Configurations:
    """The configurations that one server has sent or been sent, any of which it may be using.

    The requests alone do not tell which one is in force, because they may be lost and entries may be
    truncated. `in_log` narrows the choice when the server says where its log ends.
    """

    def __init__(self) -> None:
        self._placed: list[_Placed] = []
        self._stored: set[_Placed] = set()
        """The configurations that the server has acknowledged or sent. It may have refused the others."""
        self._records: dict[_Placed, int] = {}
        """The trace record of the latest request that carried each configuration."""

    def add(self, index: int, term: int, configuration: Configuration) -> None:
        """Record a configuration that appears at the given log index and term."""
        new = _Placed(index, term, configuration)
        if new not in self._placed:
            self._placed.append(new)
            self._placed.sort(key=lambda placed: placed[:2])

    def offer(self, index: int, term: int, configuration: Configuration, record: int) -> None:
        """Record a configuration that the request in the trace record `record` carries."""
        self.add(index, term, configuration)
        self._records[_Placed(index, term, configuration)] = record

    def acknowledge(self, record: int, index: int) -> None:
        """Record that the server has stored the request in the trace record `record` up to `index`."""
        self._stored.update(each for each, at in self._records.items() if at == record and each.end <= index)

    def add_stored(self, index: int, term: int, configuration: Configuration) -> None:
        """Record a configuration that the server has acknowledged or sent."""
        self.add(index, term, configuration)
        self._stored.add(_Placed(index, term, configuration))

    def in_log(self, last: Position, logs: Sequence[Terms]) -> Configurations:
        """Return the configurations that may be in force in this server's log if that ends at `last`.

        Args:
            last: The last entry of the server's log.
            logs: The known terms of other logs that contain `last`, and so agree with the server's up to there.
        """
        found = Configurations()
        for placed in self._placed:
            if placed.end > last.index or placed.term > last.term:
                continue
            terms = {run.term for log in logs if (run := log.run_at(placed.end)) is not None}
            if placed.term == last.term:
                terms.add(last.term)
            if terms == {placed.term} and placed in self._stored:
                found.add_stored(*placed)
            elif not terms or placed.term in terms:
                found.add(*placed)
        found.drop_replaced()
        return found

    def drop_replaced(self) -> None:
        """Discard the configurations before the last stored one, in a log that is not truncated meanwhile."""
        end = max((placed.end for placed in self._stored), default=0)
        self._keep([placed for placed in self._placed if placed.end >= end])

    def _keep(self, kept: list[_Placed]) -> None:
        self._placed = kept
        self._stored.intersection_update(kept)
        self._records = {placed: record for placed, record in self._records.items() if placed in kept}

    def settle(self, index: int, terms: Terms) -> None:
        """Discard the configurations that a committed one has replaced.

        Args:
            index: An index up to which the server knows that its log is committed.
            terms: The terms of the log that the server holds up to that index.
        """
        for at, placed in reversed([*enumerate(self._placed)]):
            run = terms.run_at(placed.end) if placed.end <= index else None
            if run is not None and run.term == placed.term:
                if at:
                    self._keep(self._placed[at:])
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
