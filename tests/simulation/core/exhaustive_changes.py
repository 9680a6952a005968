"""Changes of the members, searched: every partition, and every moment at which the network may fail.

In one move, two election timeouts pass, and some servers reach each other and no others. One of them times
out, or is asked for a change. Their mail arrives in order, until all is said or the network is cut after any
message. So a history of a few moves contains whole elections and whole changes. Stores are
synced within each step.
"""

from __future__ import annotations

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
from tests.simulation.core.lone import Book, Lone, Place
from tests.simulation.core.violation import Violation

NAMES = "abcdefg"
LETTERS_MAX = 200
"""More in one move are a loop."""


class Bounds(NamedTuple):
    """A cluster of `voters` servers, the first of which leads, and others that wait `outside`."""

    voters: int
    outside: int
    moves: int
    """How many there are in one history."""
    add: str = ""
    """The nodes that the leaders are asked to make voters."""
    remove: str = ""


class Scene(NamedTuple):
    """Everything there is between two moves. The last two are history that the future is held against."""

    servers: tuple[int, ...]
    """By machine, the number of its state."""
    leaders: frozenset[tuple[int, int]]
    """Terms and machines."""
    committed: tuple[Entry, ...]


class Search:
    """Breadth first, so that the first history that breaks a rule has the fewest moves."""

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        everybody = [ServerId(NodeId(name), StoreId(name.encode() * 16)) for name in NAMES]
        self._servers = everybody[: bounds.voters + bounds.outside]
        self._origin = tuple(self._servers[: bounds.voters])
        cluster_id = ClusterId(bytes(16))
        self._first_entry = Entry(
            Term(1), EntryKind.MEMBERS, encode_configuration(Configuration(cluster_id, self._origin))
        )
        self._book = Book(Options(expected_size=bounds.voters), dict.fromkeys(self._origin, cluster_id))
        self._change = ChangeRequested(
            None, add=frozenset(map(NodeId, bounds.add)), remove=frozenset(map(NodeId, bounds.remove))
        )
        machines = range(len(self._servers))
        self._groups = [group for size in machines for group in combinations(machines, size + 1)]
        self.scenes = 0
        self.changed = 0
        """Scenes in which the change is committed: a search that never got there has shown nothing."""

    def run(self) -> None:
        """Visits everything. Raises Violation, with the history in its text."""
        seen = {self._first()}
        frontier: list[tuple[Scene, tuple[str, ...]]] = [(scene, ()) for scene in seen]
        for number in range(1, self.bounds.moves + 1):
            following: list[tuple[Scene, tuple[str, ...]]] = []
            for scene, history in frontier:
                for what, event, machine, group in self._moves(scene):
                    for count, after in enumerate(self._exchange(scene, event, machine, group, number)):
                        if after not in seen:
                            seen.add(after)
                            following.append((after, (*history, f"{what}, cut after {count} messages")))
                            self._check(after, following[-1][1])
            frontier = following
        self.scenes = len(seen)
        self.changed = sum(self._is_changed(scene) for scene in seen)

    # ---------------------------------------------------------------------------------------- what may happen

    def _first(self) -> Scene:
        """The first voter leads, and all voters know it."""
        numbers: list[int] = []
        places = {server: Place(machine, 0) for machine, server in enumerate(self._servers)}
        for server, place in places.items():
            disk = Recovered(server.store_id)
            if server in self._origin:
                hard = HardState(Term(1), self._origin[0], self._origin)
                disk = Recovered(server.store_id, hard, None, (self._first_entry,))
            met = tuple((other, there) for other, there in places.items() if other != server)
            numbers.append(self._book.boot(place, disk, server, met))
        scene = Scene(tuple(numbers), frozenset(), ())
        *_, last = self._exchange(scene, Ticked(), 0, tuple(range(self.bounds.voters)), 0)
        assert self._at(last, 0).leads, "the first server is elected"
        return last

    def _moves(self, scene: Scene) -> Iterator[tuple[str, Event, int, tuple[int, ...]]]:
        for group in self._groups:
            names = " ".join(NAMES[machine] for machine in group)
            for machine in group:
                yield f"({names}) {NAMES[machine]} times out", Ticked(), machine, group
                if self._at(scene, machine).leads:
                    yield f"({names}) {NAMES[machine]} changes the members", self._change, machine, group

    def _exchange(
        self, scene: Scene, event: Event, machine: int, group: tuple[int, ...], number: int
    ) -> Iterator[Scene]:
        """What there is after the event, and after each message that follows from it."""
        now = number * 2 * self._book.options.election_ms
        mail = deque[int]()
        for one in group:
            for other in range(len(self._servers)):
                if one != other:
                    there = self._at(scene, other)
                    scene = self._step(scene, one, Disconnected(there.me), now, mail)
                    if other in group:
                        scene = self._step(scene, one, Connected(there.me, bytes(16)), now, mail)
        scene = self._step(scene, machine, event, now, mail)
        yield scene
        for _ in range(LETTERS_MAX):
            while mail and self._book.mail[mail[0]].to.machine not in group:
                mail.popleft()
            if not mail:
                return
            letter = self._book.mail[mail.popleft()]
            arrival = Received(letter.sender, letter.message, letter.origin)
            scene = self._step(scene, letter.to.machine, arrival, now, mail)
            yield scene
        raise Violation("an exchange ends", f"{LETTERS_MAX} messages after {event}")

    def _step(self, scene: Scene, machine: int, event: Event, now: int, mail: deque[int]) -> Scene:
        """The scene after the event. What the server sends is added to the mail."""
        after, sent = self._book.step(scene.servers[machine], event, synced=True, now=now)
        mail.extend(sorted(sent))
        servers = (*scene.servers[:machine], after, *scene.servers[machine + 1 :])
        lone, leaders, committed = self._book.lone[after], scene.leaders, scene.committed
        if lone.leads:
            leaders |= {(lone.leads, machine)}
        if lone.commit > len(committed):
            committed = (*committed, *lone.disk.entries[len(committed) : lone.commit])
        return Scene(servers, leaders, committed)

    def _at(self, scene: Scene, machine: int) -> Lone:
        return self._book.lone[scene.servers[machine]]

    # ------------------------------------------------------------------------------------- what came of it

    def _check(self, scene: Scene, history: tuple[str, ...]) -> None:
        problem = self._problem(scene)
        if problem is not None:
            raise Violation(problem, "\n".join(history))

    def _problem(self, scene: Scene) -> str | None:
        """What is wrong here, if anything (paper, Figure 3)."""
        if len({term for term, _ in scene.leaders}) < len(scene.leaders):
            return "two leaders in a term"
        for machine in range(len(scene.servers)):
            lone = self._at(scene, machine)
            log, committed = lone.disk.entries, scene.committed
            if log[: lone.commit] != committed[: lone.commit]:
                return "two entries are committed at one index"
            if lone.leads and lone.leads > committed[-1].term and log[: len(committed)] != committed:
                return "a leader without a committed entry"
        return None

    def _is_changed(self, scene: Scene) -> bool:
        """Whether the new voters are committed, and the old ones no longer count."""
        last = next(entry for entry in reversed(scene.committed) if entry.kind is EntryKind.MEMBERS)
        configuration = decode_configuration(last.data)
        target = ({server.node_id for server in self._origin} - self._change.remove) | self._change.add
        return {server.node_id for server in configuration.voters} == target and not configuration.outgoing

    def main(self) -> None:
        self.run()
        print(f"{self.bounds}: {self.scenes} scenes, in {self.changed} of them the members have changed")


if __name__ == "__main__":
    voters, outside, moves, add, remove = sys.argv[1:]
    Search(Bounds(int(voters), int(outside), int(moves), add, remove)).main()
