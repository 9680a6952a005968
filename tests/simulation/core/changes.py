"""Request membership changes and leadership transfers, and check their reported outcomes.

DONE is true only if what was asked for has been committed since then. REFUSED and BUSY are true only if the
request has put nothing into the log. A leader changes the members only for a request that it has not answered
yet.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from casty.raft.events import ChangeRequested, Outcome, Result, Role, TransferRequested
from casty.raft.types import Configuration, Millis, NodeId
from tests.simulation.core.cluster_model import describe, has_quorum
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.host import Host
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World

VOTERS_MAX = 7
FOREVER = Millis(1 << 40)

type Lists = tuple[frozenset[NodeId], frozenset[NodeId]]
"""The node ids of voters and learners."""


def _lists(configuration: Configuration) -> Lists:
    voters, learners = configuration.voters, configuration.learners
    return frozenset(each.node_id for each in voters), frozenset(each.node_id for each in learners)


@dataclass(slots=True, eq=False)
class Request:
    """One call, and what the server said."""

    number: int
    process: Process
    event: ChangeRequested | TransferRequested
    first: int
    """The first entry that it can have caused."""
    committed: int
    """How many configurations of the cluster were committed before."""
    before: Lists | None
    """None if the server had no log."""
    invitations: int
    """How many servers the process had asked to lead."""
    asked_at: int
    result: Result | None = None

    def __str__(self) -> str:
        """As the transcript shows it."""
        if isinstance(self.event, TransferRequested):
            return f"request {self.number}: transfer to {self.event.to or 'any voter'}"
        asked = (("add", self.event.add), ("learn", self.event.learn), ("remove", self.event.remove))
        return f"request {self.number}: " + ", ".join(
            f"{verb} {' '.join(sorted(ids))}" for verb, ids in asked if ids
        )

    def target(self, before: Lists) -> Lists:
        """What the members are to be, if they are `before` now."""
        assert isinstance(self.event, ChangeRequested)
        add, learn, remove = self.event.add, self.event.learn, self.event.remove
        voters, learners = before
        return ((voters - remove) | add) - learn, ((learners - remove) - add) | learn


class Changes:
    """Asks for changes at random moments, and compares outcomes with the logs."""

    def __init__(self, world: World, rng: Random) -> None:
        self.world = world
        self.rng = rng
        self.active = True
        self.requests: list[Request] = []
        self._open: dict[Process, list[Request]] = {}

    def start(self) -> None:
        if self.world.plan.change_every:
            self.world.schedule.after(self.rng.randint(1, 2 * self.world.plan.change_every), self._ask)

    def _ask(self) -> None:
        if not self.active:
            return
        up = [process for process in self.world.up() if not process.paused]
        leaders = [process for process in up if process.status.role is Role.LEADER]
        if up:
            process = self.rng.choice(leaders if leaders and self.rng.random() < 0.95 else up)
            configuration = process.chain.configuration
            if configuration is not None:
                self.ask(process, self._draw(process, configuration))
        self.start()

    def ask(self, process: Process, event: ChangeRequested | TransferRequested) -> Request:
        """Passes a request to a server. `event.key` is replaced."""
        model, configuration = process.model, process.chain.configuration
        committed = len(model.configured) if model is not None else 0
        before = _lists(configuration) if configuration is not None else None
        place = process.chain.last + 1, committed, before, process.invitations, self.world.schedule.now
        request = Request(len(self.requests), process, event, *place)
        self.requests.append(request)
        self._open.setdefault(process, []).append(request)
        self.world.tally.add("changes requested")
        if self.world.trace is not None:
            self.world.trace.note(process, f"gets {request}")
        process.happen(event._replace(key=request))
        return request

    # ------------------------------------------------------------------------------------- what is asked for

    def replace_one(self, leader: Process, configuration: Configuration, old: list[NodeId]) -> None:
        """Asks the leader to put a server outside in the place of an old one."""
        if old:
            add, remove = self._outsider(configuration).node_id, self.rng.choice(old)
            lists = frozenset({add}), frozenset[NodeId](), frozenset({remove})
            self.ask(leader, ChangeRequested(None, *lists, Millis(10 * self.world.plan.options.election_ms)))

    def _draw(self, process: Process, configuration: Configuration) -> ChangeRequested | TransferRequested:
        rng, election = self.rng, self.world.plan.options.election_ms
        voters, learners = (sorted(ids) for ids in _lists(configuration))
        if rng.random() < 0.2:
            return TransferRequested(None, rng.choice((None, *voters)))
        add, learn, remove = set[NodeId](), set[NodeId](), set[NodeId]()
        for _ in range(rng.choice((1, 1, 1, 2, 3))):
            kind = rng.choice(("add", "add", "remove", "remove", "replace", "learn", "promote", "leave"))
            match kind:
                case "add" if len(voters) + len(add) - len(remove) < VOTERS_MAX:
                    add.add(self._outsider(configuration).node_id)
                case "remove" if len(set(voters) - remove) > 1:
                    remove.add(rng.choice(voters))
                case "replace":
                    add.update(self._replaced(configuration))
                case "learn":
                    learn.add(rng.choice([self._outsider(configuration).node_id, rng.choice(voters)]))
                case "promote" if learners:
                    add.add(rng.choice(learners))
                case "leave" if len(set(voters) - remove) > 1:
                    remove.add(process.server.node_id)
                case _:
                    pass
        timeout = Millis(rng.choice((2, 10, 30)) * election)
        lists = frozenset(add), frozenset(learn - add), frozenset(remove - add - learn)
        return ChangeRequested(None, *lists, timeout)

    def _outsider(self, configuration: Configuration) -> Host:
        """A node that does not belong to the cluster. If there is none, a new one starts."""
        listed = {server.node_id for server in configuration.servers}
        outside = [host for host in self.world.hosts if host.node_id not in listed and host.up is not None]
        if outside and self.rng.random() < 0.9:
            return self.rng.choice(outside)
        if len(self.world.hosts) >= 2 * VOTERS_MAX:
            return self.rng.choice(self.world.hosts)
        extra = self.world.add_extra()
        extra.start()
        return extra

    def repair(self, leader: Process) -> ChangeRequested | None:
        """Replaces or removes the voters that are gone. One more server comes or goes, perhaps the leader.

        None if the leader does not know yet that they are gone. A server without a log may hold on to another
        process with the leader's node id (HELLO-7), and cannot be added. The newcomers may take as long as they
        need to get the log.
        """
        configuration = leader.chain.configuration
        assert configuration is not None
        up = {process.server for process in self.world.up()}
        if any(server not in up for server in leader.raft._state.connected):
            return None
        gone = {voter.node_id for voter in configuration.voters if voter not in up}
        connected = {server.node_id for server in leader.raft._state.connected}
        add = {node_id for node_id in self._replaced(configuration) if node_id in gone & connected}
        remove = gone - add
        left = sorted({voter.node_id for voter in configuration.voters} - remove)
        if len(left) > 1 and self.rng.random() < 0.5:
            remove.add(self.rng.choice([leader.server.node_id, *left]))
        elif len(left) < VOTERS_MAX:
            add.add(self._newcomer(leader, configuration).node_id)
        return ChangeRequested(None, frozenset(add), frozenset(), frozenset(remove - add), FOREVER)

    def _newcomer(self, leader: Process, configuration: Configuration) -> Host:
        """A node outside that the leader reaches, and that belongs to no other cluster."""
        listed = {server.node_id for server in configuration.servers}
        for server in sorted(leader.raft._state.connected):
            host = next((host for host in self.world.hosts if host.holds == server), None)
            if host is not None and server.node_id not in listed and self.world.bound_to(server) is None:
                return host
        extra = self.world.add_extra()
        extra.seed = leader.host
        extra.start()
        return extra

    def _replaced(self, configuration: Configuration) -> list[NodeId]:
        """Nodes that came back with another store than the listed one."""
        stores = {server.node_id: server for server in configuration.voters}
        up = [process.server for process in self.world.up()]
        return [server.node_id for server in up if stores.get(server.node_id, server) != server]

    # ------------------------------------------------------------------------------------ what servers say

    def ended(self, process: Process, outcome: Outcome) -> None:
        """A server reports an outcome."""
        request = outcome.key
        if not isinstance(request, Request) or request.result is not None or request.process is not process:
            raise Violation("one outcome", f"{process.server}: {outcome}")
        request.result = outcome.result
        self._open[process].remove(request)
        self.world.tally.add(f"change {outcome.result}")
        if isinstance(request.event, TransferRequested):
            self._require_transferred(request)
        elif outcome.result is Result.DONE:
            self._require_done(request)
        elif outcome.result is not Result.UNCERTAIN:
            self._require_no_effect(request)

    def _require_transferred(self, request: Request) -> None:
        """DONE means that another server leads or will. REFUSED means that no other one was asked to."""
        process, to = request.process, getattr(request.event, "to", None)
        if request.result is Result.DONE:
            is_false = process.raft.role is Role.LEADER and to != process.server.node_id
        else:
            is_false = request.result is Result.REFUSED and process.invitations > request.invitations
        if is_false:
            raise Violation("honest outcomes", f"{request} is {request.result} at {process.server}")

    def _require_done(self, request: Request) -> None:
        """A configuration that was committed since then is what was asked for."""
        model = request.process.model
        assert model is not None
        assert request.before is not None
        target = request.target(request.before)
        for _, configuration in model.configured[request.committed :]:
            if _lists(configuration) == target and not configuration.outgoing:
                return
        now = describe(model.configured[-1].configuration)
        raise Violation("honest outcomes", f"{request} is done without an entry, and the members are {now}")

    def _require_no_effect(self, request: Request) -> None:
        """The log has no configuration that only this request can have caused."""
        before = request.before
        if before is None:
            return
        others = [each for each in self._open[request.process] if isinstance(each.event, ChangeRequested)]
        explained = {before, *(other.target(before) for other in others)}
        process = request.process
        for at, configuration in process.chain.configured:
            lists = _lists(configuration)
            is_new = at >= request.first and lists == request.target(before) and lists not in explained
            if is_new and _appended(process, at):
                raise Violation("honest outcomes", f"{request} is {request.result}, but entry {at} has it")

    def require_cause(self, process: Process, before: Configuration, after: Configuration) -> None:
        """The leader has an open request for this change, or it replaces lost disks."""
        now, then = _lists(before), _lists(after)
        if now == then and after.voters == before.voters and set(after.newcomers) <= set(before.newcomers):
            return
        if now == then and self.world.plan.options.replace_lost_disks:
            return
        changes = [each for each in self._open.get(process, ()) if isinstance(each.event, ChangeRequested)]
        causes = [request for request in changes if then in (now, request.target(now))]
        text = f"{process.server} appends [{describe(after)}] after [{describe(before)}]"
        if not causes:
            raise Violation("changes have a cause", text)
        if after.outgoing:
            since = min(request.asked_at for request in causes)
            heard = {server for server, at in process.heard.items() if at >= since}
            alive = {process.server, *heard.intersection(process.raft._state.connected)}
            added = set(after.voters) - set(after.outgoing)
            if not (has_quorum(after._replace(outgoing=()), alive) and added <= alive):
                raise Violation("new voters are alive", f"{text}, and hears only {sorted(alive)}")

    def require_outcomes(self) -> None:
        """In the end every request has an outcome, unless its server has ended."""
        for process, requests in self._open.items():
            if requests and process.alive and not process.mute:
                raise Violation("one outcome", f"{process.server} has not answered {requests[0]}")


def _appended(process: Process, index: int) -> bool:
    """Whether this process appended the entry, as the leader of its term."""
    term = process.chain.term_at(index)
    assert process.model is not None
    return term is not None and process.model.leaders[term] == (process.server, process.boot)
