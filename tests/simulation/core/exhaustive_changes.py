"""Exhaustive search of membership changes, over every partition and every point of network failure.

In each move, two election timeouts pass while a subset of the servers is isolated from the rest. One of
them times out or is asked for a change. Their messages arrive in order until none remain or the network
is cut. A few moves therefore cover complete elections and membership changes. Storage is synced within
each step.
"""

import sys
from collections import deque
from collections.abc import Iterator
from itertools import combinations
from typing import NamedTuple

from casty.raft.configuration import decode_configuration, encode_configuration
from casty.raft.events import ChangeRequested, Connected, Disconnected, Event, Received, Ticked
from casty.raft.options import Options
from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    NodeId,
    Recovered,
    ServerId,
    StoreId,
    Term,
)
from tests.simulation.core.single_server import ProcessId, SingleServer, StateTable
from tests.simulation.core.violation import Violation

NAMES = "abcdefg"
MESSAGES_MAX = 200
"""The most messages that one move may deliver. More indicate an infinite exchange."""


class Bounds(NamedTuple):
    """The search limits: a cluster of `voters` servers led by the first, and `outside` non-members."""

    voters: int
    outside: int
    moves: int
    """The number of moves in one history."""
    add: str = ""
    """The one-letter node ids that leaders are asked to add as voters."""
    remove: str = ""


class SearchState(NamedTuple):
    """The state of the whole system between moves. `leaders` and `committed` record history for the checks."""

    servers: tuple[int, ...]
    """The `StateTable` number of each machine's state."""
    leaders: frozenset[tuple[int, int]]
    """A (term, machine) pair for every leader so far."""
    committed: tuple[Entry, ...]


class Search:
    """A breadth-first search of membership changes, which finds a shortest history that violates safety."""

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        all_servers = [ServerId(NodeId(name), StoreId(name.encode() * 16)) for name in NAMES]
        self._servers = all_servers[: bounds.voters + bounds.outside]
        self._origin = tuple(self._servers[: bounds.voters])
        cluster_id = ClusterId(bytes(16))
        self._first_entry = Entry(
            Term(1), EntryKind.MEMBERS, encode_configuration(Configuration(cluster_id, self._origin))
        )
        self._table = StateTable(Options(expected_size=bounds.voters), dict.fromkeys(self._origin, cluster_id))
        self._change = ChangeRequested(
            None, add=frozenset(map(NodeId, bounds.add)), remove=frozenset(map(NodeId, bounds.remove))
        )
        machines = range(len(self._servers))
        self._groups = [group for size in machines for group in combinations(machines, size + 1)]
        self.states = 0
        self.changed = 0
        """The number of visited states in which the change is committed. If it is zero, the search proved
        nothing.
        """

    def run(self) -> None:
        """Visit every state within the bounds, and raise `Violation` with the history of the first
        unsafe one.
        """
        seen = {self._first()}
        frontier: list[tuple[SearchState, tuple[str, ...]]] = [(state, ()) for state in seen]
        for number in range(1, self.bounds.moves + 1):
            following: list[tuple[SearchState, tuple[str, ...]]] = []
            for state, history in frontier:
                for what, event, machine, group in self._moves(state):
                    for count, after in enumerate(self._exchange(state, event, machine, group, number)):
                        if after not in seen:
                            seen.add(after)
                            following.append((after, (*history, f"{what}, cut after {count} messages")))
                            self._check(after, following[-1][1])
            frontier = following
        self.states = len(seen)
        self.changed = sum(self._is_changed(state) for state in seen)

    # ---------------------------------------------------------------------------------------- possible moves

    def _first(self) -> SearchState:
        """Return the initial state, in which the first voter has been elected and all voters know it."""
        numbers: list[int] = []
        places = {server: ProcessId(machine, 0) for machine, server in enumerate(self._servers)}
        for server, place in places.items():
            disk = Recovered(server.store_id)
            if server in self._origin:
                hard = HardState(Term(1), self._origin[0], self._origin)
                disk = Recovered(server.store_id, hard, None, (self._first_entry,))
            peers = tuple((other, there) for other, there in places.items() if other != server)
            numbers.append(self._table.boot(place, disk, server, peers))
        state = SearchState(tuple(numbers), frozenset(), ())
        *_, last = self._exchange(state, Ticked(), 0, tuple(range(self.bounds.voters)), 0)
        assert self._at(last, 0).leads, "the first server is elected"
        return last

    def _moves(self, state: SearchState) -> Iterator[tuple[str, Event, int, tuple[int, ...]]]:
        for group in self._groups:
            names = " ".join(NAMES[machine] for machine in group)
            for machine in group:
                yield f"({names}) {NAMES[machine]} times out", Ticked(), machine, group
                if self._at(state, machine).leads:
                    yield f"({names}) {NAMES[machine]} changes the members", self._change, machine, group

    def _exchange(
        self, state: SearchState, event: Event, machine: int, group: tuple[int, ...], number: int
    ) -> Iterator[SearchState]:
        """Isolate `group` and pass `event` to `machine`, yielding the state then and after each resulting
        message.
        """
        now = number * 2 * self._table.options.election_ms
        mail = deque[int]()
        for one in group:
            for other in range(len(self._servers)):
                if one != other:
                    there = self._at(state, other)
                    state = self._step(state, one, Disconnected(there.me), now, mail)
                    if other in group:
                        state = self._step(state, one, Connected(there.me, bytes(16)), now, mail)
        state = self._step(state, machine, event, now, mail)
        yield state
        for _ in range(MESSAGES_MAX):
            while mail and self._table.mail[mail[0]].to.machine not in group:
                mail.popleft()
            if not mail:
                return
            envelope = self._table.mail[mail.popleft()]
            arrival = Received(envelope.sender, envelope.message, envelope.origin)
            state = self._step(state, envelope.to.machine, arrival, now, mail)
            yield state
        raise Violation("message exchanges terminate", f"{MESSAGES_MAX} messages after {event}")

    def _step(self, state: SearchState, machine: int, event: Event, now: int, mail: deque[int]) -> SearchState:
        """Return the state after `machine` handles `event`, and append the messages that it sends to `mail`."""
        after, sent = self._table.step(state.servers[machine], event, synced=True, now=now)
        mail.extend(sorted(sent))
        servers = (*state.servers[:machine], after, *state.servers[machine + 1 :])
        single = self._table.single[after]
        leaders = state.leaders
        committed = state.committed
        if single.leads:
            leaders |= {(single.leads, machine)}
        if single.commit > len(committed):
            committed = (*committed, *single.disk.entries[len(committed) : single.commit])
        return SearchState(servers, leaders, committed)

    def _at(self, state: SearchState, machine: int) -> SingleServer:
        return self._table.single[state.servers[machine]]

    # ----------------------------------------------------------------------------------------- safety checks

    def _check(self, state: SearchState, history: tuple[str, ...]) -> None:
        problem = self._problem(state)
        if problem is not None:
            raise Violation(problem, "\n".join(history))

    def _problem(self, state: SearchState) -> str | None:
        """Return the name of a safety property (paper, Figure 3) that `state` violates, or None."""
        if len({term for term, _ in state.leaders}) < len(state.leaders):
            return "two leaders in a term"
        for machine in range(len(state.servers)):
            single = self._at(state, machine)
            log = single.disk.entries
            committed = state.committed
            if log[: single.commit] != committed[: single.commit]:
                return "two entries are committed at one index"
            if single.leads and single.leads > committed[-1].term and log[: len(committed)] != committed:
                return "a leader without a committed entry"
        return None

    def _is_changed(self, state: SearchState) -> bool:
        """Return whether the final, non-joint configuration of the requested change is committed."""
        last = next(entry for entry in reversed(state.committed) if entry.kind is EntryKind.MEMBERS)
        configuration = decode_configuration(last.data)
        target = ({server.node_id for server in self._origin} - self._change.remove) | self._change.add
        return {server.node_id for server in configuration.voters} == target and not configuration.outgoing

    def main(self) -> None:
        self.run()
        print(f"{self.bounds}: {self.states} states, {self.changed} with the change committed")


if __name__ == "__main__":
    voters, outside, moves, add, remove = sys.argv[1:]
    Search(Bounds(int(voters), int(outside), int(moves), add, remove)).main()
