"""Bounded exhaustive search of cluster formation, over deliveries, timeouts, crashes and losses.

Sent messages form a set that only grows, so each may arrive at any time, twice or never. This covers
loss, delay, duplication and reordering with one mechanism. Storage is synced within each step, unless a
crash strikes before the sync. In that case, only the messages that the core releases early have been
sent.
"""

import sys
from collections.abc import Iterator
from typing import NamedTuple

from casty.raft.configuration import decode_configuration
from casty.raft.events import Event, Received, Ticked
from casty.raft.options import Options
from casty.raft.types import ClusterId, Configuration, Members, NodeId, Recovered, ServerId, StoreId
from tests.simulation.core.single_server import KnownPeers, ProcessId, SingleServer, StateTable
from tests.simulation.core.violation import Violation


class Bounds(NamedTuple):
    """The cluster size, and the maximum number of each kind of event in one history."""

    size: int
    timeouts: int
    crashes: int = 0
    lost_disks: int = 0
    doubles: int = 0
    depth: int = 99


class SearchState(NamedTuple):
    """The state of the whole system. `leaders` and `founded` record history for the safety checks."""

    servers: tuple[int, ...]
    """The `StateTable` number of each machine's state."""
    mail: frozenset[int]
    """The `StateTable` numbers of all messages sent to processes that are still running."""
    left: Bounds
    leaders: frozenset[tuple[Members, int, ProcessId]] = frozenset()
    founded: frozenset[tuple[Members, ClusterId]] = frozenset()
    """The clusters whose first entry a leader has committed."""


type Move = tuple[str, SearchState]


class Search:
    """A breadth-first search of cluster formation, which finds a shortest history that violates safety."""

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        self.table = StateTable(Options(expected_size=bounds.size))
        self.states = 0
        self.founded = 0
        """The number of visited states in which a cluster has formed. If it is zero, the search
        proved nothing.
        """

    def run(self) -> None:
        """Visit every state within the bounds, and raise `Violation` with the history of the first
        unsafe one.
        """
        first = self._first()
        came_from: dict[SearchState, tuple[SearchState, str] | None] = {first: None}
        frontier = [first]
        for _ in range(self.bounds.depth):
            following: list[SearchState] = []
            for state in frontier:
                for what, after in self._moves(state):
                    if after not in came_from:
                        came_from[after] = (state, what)
                        following.append(after)
                        self._check(after, came_from)
            frontier = following
        self.states = len(came_from)
        self.founded = sum(bool(state.founded) for state in came_from)

    # ---------------------------------------------------------------------------------------- possible moves

    def _first(self) -> SearchState:
        servers = [_server(machine, machine, 0) for machine in range(self.bounds.size)]
        places = [ProcessId(machine, 0) for machine in range(self.bounds.size)]
        all_peers = tuple(zip(servers, places, strict=True))
        numbers = [
            self.table.boot(
                place, Recovered(me.store_id), me, tuple(peers for peers in all_peers if peers[0] != me)
            )
            for me, place in all_peers
        ]
        return SearchState(tuple(numbers), frozenset(), self.bounds)

    def _moves(self, state: SearchState) -> Iterator[Move]:
        for number in state.mail:
            yield from self._arrivals(state, number)
        for machine in range(len(state.servers)):
            yield from self._moves_of(state, machine)
        if state.left.doubles:
            yield self._double(state)

    def _arrivals(self, state: SearchState, message_id: int) -> Iterator[Move]:
        mail = self.table.mail[message_id]
        event = Received(mail.sender, mail.message, mail.origin)
        what = self.table.describe_message(message_id)
        number = state.servers[mail.to.machine]
        after, sent = self.table.step(number, event, synced=True)
        yield what, self._with(state, mail.to.machine, after, sent)
        if state.left.crashes and self.table.single[after].disk != self.table.single[number].disk:
            yield f"{what}, and a crash before the sync", self._crash(state, mail.to.machine, event)

    def _moves_of(self, state: SearchState, machine: int) -> Iterator[Move]:
        single = self._at(state, machine)
        left = state.left
        if single.core is None:
            yield f"{machine} starts", self._start(state, machine, single.disk)
            if left.lost_disks:
                spent = state._replace(left=left._replace(lost_disks=left.lost_disks - 1))
                store = StoreId(bytes([single.me.store_id[0], single.place.boot + 1]) * 8)
                yield f"{machine} starts with an empty disk", self._start(spent, machine, Recovered(store))
            return
        if left.timeouts:
            spent = state._replace(left=left._replace(timeouts=left.timeouts - 1))
            after, sent = self.table.step(state.servers[machine], Ticked(), synced=True)
            yield f"{machine} times out", self._with(spent, machine, after, sent)
        if left.crashes:
            yield f"{machine} crashes", self._crash(state, machine, None)
        yield from self._meetings(state, machine)

    def _meetings(self, state: SearchState, machine: int) -> Iterator[Move]:
        """Yield a move for each new peer that can connect to `machine`, replacing any with the same node id."""
        single = self._at(state, machine)
        for other in range(len(state.servers)):
            stranger = self._at(state, other)
            if stranger.core is None or stranger.me.node_id == single.me.node_id:
                continue
            peers = _with_peer(single.peers, stranger)
            if peers != single.peers:
                number = self.table.meet(state.servers[machine], peers)
                yield f"{machine} meets {stranger.place}", self._with(state, machine, number, frozenset())

    def _crash(self, state: SearchState, machine: int, event: Event | None) -> SearchState:
        number = state.servers[machine]
        sent = frozenset[int]()
        if event is not None:
            _, sent = self.table.step(number, event, synced=False)
        spent = state._replace(left=state.left._replace(crashes=state.left.crashes - 1))
        return self._with(spent, machine, self.table.down(number, self.table.single[number].disk), sent)

    def _start(self, state: SearchState, machine: int, disk: Recovered) -> SearchState:
        """Return the state after `machine` restarts from `disk` and connects to all running peers."""
        single = self._at(state, machine)
        place = ProcessId(machine, single.place.boot + 1)
        me = ServerId(single.me.node_id, disk.store_id)
        number = self.table.boot(place, disk, me, self._all_except(state, me))
        return self._with(state, machine, number, frozenset())

    def _double(self, state: SearchState) -> Move:
        """Return the move that starts a duplicate of the first node id on a new machine with an empty disk."""
        machine = len(state.servers)
        twin = _server(0, machine, 0)
        number = self.table.boot(
            ProcessId(machine, 0), Recovered(twin.store_id), twin, self._all_except(state, twin)
        )
        left = state.left._replace(doubles=state.left.doubles - 1)
        return "0 runs twice", state._replace(servers=(*state.servers, number), left=left)

    def _all_except(self, state: SearchState, me: ServerId) -> KnownPeers:
        peers: KnownPeers = ()
        for machine in range(len(state.servers)):
            single = self._at(state, machine)
            if single.core is not None and single.me.node_id != me.node_id:
                peers = _with_peer(peers, single)
        return peers

    def _at(self, state: SearchState, machine: int) -> SingleServer:
        return self.table.single[state.servers[machine]]

    # ----------------------------------------------------------------------------------------- safety checks

    def _with(self, state: SearchState, machine: int, number: int, sent: frozenset[int]) -> SearchState:
        servers = (*state.servers[:machine], number, *state.servers[machine + 1 :])
        single = self.table.single[number]
        mail = state.mail | sent
        if len(mail) > len(state.mail) or single.core is None:
            here = {self.table.single[n].place for n in servers if self.table.single[n].core is not None}
            mail = frozenset(message_id for message_id in mail if self.table.mail[message_id].to in here)
        leaders = state.leaders
        founded = state.founded
        if single.leads and single.configuration is not None:
            leaders |= {(single.configuration.voters, single.leads, single.place)}
            if single.commit:
                founded |= {(single.configuration.voters, single.configuration.cluster_id)}
        return SearchState(servers, mail, state.left, leaders, founded)

    def _check(self, state: SearchState, came_from: dict[SearchState, tuple[SearchState, str] | None]) -> None:
        problem = self._problem(state) if state.leaders else None
        if problem is not None:
            raise Violation(problem, "\n".join(_history(came_from, state)))

    def _problem(self, state: SearchState) -> str | None:
        """Return the name of a safety property that `state` violates, or None."""
        terms = [(members, term) for members, term, _ in state.leaders]
        if len(set(terms)) < len(terms):
            return "two leaders in a term"
        if not all(self._is_bound(state, members) for members, _ in terms):
            return "a leader was elected without a locked list"
        named = [server for members, _ in state.founded for server in members]
        if len(set(named)) < len(named):
            return "two entries 1 committed"
        for members, cluster_id in state.founded:
            for machine in range(len(state.servers)):
                single = self._at(state, machine)
                if (
                    single.leads
                    and single.me in members
                    and single.configuration != Configuration(cluster_id, members)
                ):
                    return "a leader without the committed entry 1"
            if not self._is_kept(state, members, cluster_id):
                return "a committed entry 1 is lost"
        return None

    def _is_bound(self, state: SearchState, members: Members) -> bool:
        """Return whether every server in `members` has durably locked that member list (FORM-3, FORM-5)."""
        single = [self._at(state, machine) for machine in range(len(state.servers))]
        return all(one.disk.hard_state.lock == members for one in single if one.me in members)

    def _is_kept(self, state: SearchState, members: Members, cluster_id: ClusterId) -> bool:
        """Return whether a majority of `members` has the cluster's first entry on disk, counting lost disks."""
        without = 0
        for machine in range(len(state.servers)):
            single = self._at(state, machine)
            if single.me in members:
                entries = single.disk.entries
                first = Configuration(cluster_id, members)
                without += not entries or decode_configuration(entries[0].data) != first
        return without <= (len(members) - 1) // 2

    def main(self) -> None:
        self.run()
        print(f"{self.bounds}: {self.states} states, {self.founded} with a formed cluster")


def _server(node: int, machine: int, disk: int) -> ServerId:
    return ServerId(NodeId("abc"[node]), StoreId(bytes([machine, disk]) * 8))


def _with_peer(peers: KnownPeers, newcomer: SingleServer) -> KnownPeers:
    others = [pair for pair in peers if pair[0].node_id != newcomer.me.node_id]
    return tuple(sorted([*others, (newcomer.me, newcomer.place)]))


def _history(came_from: dict[SearchState, tuple[SearchState, str] | None], state: SearchState) -> list[str]:
    """Return descriptions of the moves that led to `state`, oldest first."""
    moves: list[str] = []
    step = came_from[state]
    while step is not None:
        before, what = step
        moves.append(what)
        step = came_from[before]
    return moves[::-1]


if __name__ == "__main__":
    Search(Bounds(*map(int, sys.argv[1:]))).main()
