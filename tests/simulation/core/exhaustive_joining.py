"""Exhaustive search of new members beside an existing cluster, over hellos, power cuts and wiped disks.

Every decision comes from `casty.network.joining`. The first election is a single step here, because
`exhaustive` shows that it needs the consent of every founder. A machine that is down is one that happens to
take no step, so a restart is a single step too, and the search needs no bounds.
"""

from collections.abc import Iterator
from functools import cache
from itertools import combinations, permutations
from typing import NamedTuple

from casty.network.joining import NewMember
from casty.node.address import Address
from casty.raft.types import ClusterId, NodeId, StoreId
from casty.wire.messages import Hello
from tests.simulation.core.violation import Violation

OLD = ClusterId(b"the old cluster.")


class Layout(NamedTuple):
    """The machines, named by letters. Any two without a log may form a cluster."""

    names: str
    old: str
    """The machines that start with the old cluster's log."""
    seeds: str
    """The seeds of every machine."""
    wipeable: str


class Machine(NamedTuple):
    has_log: bool
    member: NewMember
    """The settings and the file `met`."""
    answered: frozenset[str] = frozenset()
    """The seeds that have answered since the last start."""
    links: frozenset[tuple[str, ClusterId | None]] = frozenset()
    """The connected machines, each with the cluster that its hello named."""
    witnesses: frozenset[str] = frozenset()
    """For the checks only: the machines that showed the old log to this disk, and still have it."""

    @property
    def peers(self) -> set[str]:
        return {name for name, _ in self.links}


type State = tuple[Machine, ...]


class JoiningSearch:
    """A breadth-first search. `blank` is a member with an empty disk, which a test may replace to break it."""

    def __init__(self, layout: Layout, blank: NewMember, *, keeps_met: bool = True) -> None:
        self.layout = layout
        self.states = 0
        self.founded = 0
        """The number of states in which a new cluster can form."""
        self._blank = blank
        self._keeps_met = keeps_met

    def run(self) -> None:
        """Visit every state, and raise `Violation` with the history of the first unsafe one."""
        first = tuple(Machine(name in self.layout.old, self._blank) for name in self.layout.names)
        histories: dict[State, tuple[str, ...]] = {first: ()}
        queue = [first]
        for state in queue:
            machines = dict(zip(self.layout.names, state, strict=True))
            if problem := self._problem(machines):
                raise Violation(problem, "\n".join(histories[state]))
            self.founded += bool(self._founders(machines))
            for what, changed in self._moves(machines):
                after = tuple((machines | changed).values())
                if after not in histories:
                    histories[after] = (*histories[state], what)
                    queue.append(after)
        self.states = len(histories)

    def _moves(self, machines: dict[str, Machine]) -> Iterator[tuple[str, dict[str, Machine]]]:
        for name, machine in machines.items():
            others = {other: _unlinked(each, name) for other, each in machines.items()}
            member = machine.member if self._keeps_met else self._blank
            restarted = Machine(machine.has_log, member, witnesses=machine.witnesses)
            yield f"{name} loses power", others | {name: restarted}
            if name in self.layout.wipeable:
                others = {other: m._replace(witnesses=m.witnesses - {name}) for other, m in others.items()}
                yield f"{name} loses its disk", others | {name: Machine(False, self._blank)}
        for one, other in permutations(machines, 2):
            if other in machines[one].peers:
                cut = {one: _unlinked(machines[one], other), other: _unlinked(machines[other], one)}
                yield f"{one} and {other} lose their connection", cut
            elif self._may_dial(machines, one, other):
                yield f"{one} dials {other}", self._dial(machines, one, other)

    def _may_dial(self, machines: dict[str, Machine], one: str, other: str) -> bool:
        """An old member may have any address in its book. A new one dials its seeds and its peers' peers."""
        if machines[one].has_log:
            return not machines[other].has_log
        return other in self.layout.seeds or any(other in machines[each].peers for each in machines[one].peers)

    def _dial(self, machines: dict[str, Machine], dialer: str, acceptor: str) -> dict[str, Machine]:
        hello = _hello_of(machines, dialer)
        target = machines[acceptor]
        reached = {cluster for _, cluster in target.links}
        has_seeds = bool(self._seeds_of(acceptor))
        if not target.has_log and target.member.refusal(acceptor, hello, reached=reached, has_seeds=has_seeds):
            return {acceptor: self._after_hello(target, hello, is_accepted=False)}
        return {
            acceptor: self._after_hello(target, hello, is_accepted=True),
            dialer: self._after_hello(machines[dialer], _hello_of(machines, acceptor), is_accepted=True),
        }

    def _after_hello(self, machine: Machine, hello: Hello, *, is_accepted: bool) -> Machine:
        sender = hello.node_id
        if is_accepted:
            machine = machine._replace(links=machine.links | {(sender, hello.cluster_id or hello.client_of)})
        if machine.has_log:
            return machine
        return machine._replace(
            member=machine.member.after_meeting(hello, hello.address, is_accepted=is_accepted),
            answered=machine.answered | ({sender} & set(self.layout.seeds) if is_accepted else set()),
            witnesses=machine.witnesses | ({sender} if hello.cluster_id else set()),
        )

    def _seeds_of(self, name: str) -> set[str]:
        return set(self.layout.seeds) - {name}

    def _founders(self, machines: dict[str, Machine]) -> list[str]:
        """Return the machines that can form a cluster now: pairs that see only each other, and both consent."""

        def consents(name: str, other: str) -> bool:
            machine = machines[name]
            if machine.has_log or machine.peers != {other}:
                return False
            silent = [Address(seed, 1) for seed in self._seeds_of(name) - machine.answered]
            return machine.member.why_not_form(silent) is None

        pairs = combinations(machines, 2)
        return [name for pair in pairs if consents(*pair) and consents(*pair[::-1]) for name in pair]

    def _problem(self, machines: dict[str, Machine]) -> str | None:
        for founder in self._founders(machines):
            if machines[founder].witnesses:
                return "a second cluster forms beside a member that a founder has met"
            if any(machines[seed].has_log for seed in self.layout.seeds):
                return "a second cluster forms beside a seed that has the log"
        seeds_lead_elsewhere = not set(self.layout.seeds) & set(self.layout.old)
        if seeds_lead_elsewhere and any(
            machines[name].links for name in self.layout.old if machines[name].has_log
        ):
            return "a new member is connected to a cluster that its seeds do not lead to"
        return None


def _unlinked(machine: Machine, name: str) -> Machine:
    return machine._replace(links=frozenset(link for link in machine.links if link[0] != name))


def _hello_of(machines: dict[str, Machine], name: str) -> Hello:
    machine = machines[name]
    return _hello(name, machine.has_log, any(machines[peer].has_log for peer in machine.peers))


@cache
def _hello(name: str, has_log: bool, sees_log: bool) -> Hello:
    return Hello(
        node_id=NodeId(name),
        cluster="casty",
        cluster_id=OLD if has_log else None,
        client_of=OLD if sees_log and not has_log else None,
        store_id=StoreId(bytes(16)),
        boot_id=bytes(16),
        lane="actor",
        address=f"{name}:1",
        expected_size=2,
        member=True,
    )
