"""Random membership changes and leadership transfers, with checks of their reported outcomes.

A server may report DONE only if the requested configuration was committed after the request, and REFUSED or
BUSY only if the request added nothing to the log. A leader may change the membership only for a pending
request.
"""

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

type MemberIds = tuple[frozenset[NodeId], frozenset[NodeId]]
"""The node ids of the voters, and the node ids of the learners."""


def _member_ids(configuration: Configuration) -> MemberIds:
    voters = configuration.voters
    learners = configuration.learners
    return frozenset(each.node_id for each in voters), frozenset(each.node_id for each in learners)


@dataclass(slots=True, eq=False)
class Request:
    """A request for a membership change or leadership transfer, and its result once the server reports one."""

    number: int
    process: Process
    event: ChangeRequested | TransferRequested
    first: int
    """The lowest log index at which this request can have added an entry."""
    committed: int
    """The number of configurations that the cluster had committed when the request was made."""
    before: MemberIds | None
    """The server's voters and learners when the request was made, or None if it had no log."""
    transfers_sent: int
    """The number of TimeoutNow messages that the process had sent when the request was made."""
    asked_at: int
    result: Result | None = None

    def __str__(self) -> str:
        """Describe the request for the trace."""
        if isinstance(self.event, TransferRequested):
            return f"request {self.number}: transfer to {self.event.to or 'any voter'}"
        asked = (("add", self.event.add), ("learn", self.event.learn), ("remove", self.event.remove))
        return f"request {self.number}: " + ", ".join(
            f"{verb} {' '.join(sorted(ids))}" for verb, ids in asked if ids
        )

    def target(self, before: MemberIds) -> MemberIds:
        """Return the voters and learners that result from applying this request to `before`."""
        assert isinstance(self.event, ChangeRequested)
        add = self.event.add
        learn = self.event.learn
        remove = self.event.remove
        voters, learners = before
        return ((voters - remove) | add) - learn, ((learners - remove) - add) | learn


class Changes:
    """A simulated operator who requests changes at random times and checks each outcome against the logs."""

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
        """Submit a change or transfer to a server, and return the `Request` that replaces `event.key` to track
        it.
        """
        model = process.model
        configuration = process.chain.configuration
        committed = len(model.configurations) if model is not None else 0
        before = _member_ids(configuration) if configuration is not None else None
        place = process.chain.last + 1, committed, before, process.transfers_sent, self.world.schedule.now
        request = Request(len(self.requests), process, event, *place)
        self.requests.append(request)
        self._open.setdefault(process, []).append(request)
        self.world.counters.add("changes requested")
        if self.world.trace is not None:
            self.world.trace.note(process, f"gets {request}")
        process.handle(event._replace(key=request))
        return request

    # ------------------------------------------------------------------------------------- choosing requests

    def replace_one(self, leader: Process, configuration: Configuration, old: list[NodeId]) -> None:
        """Ask the leader to replace a random node from `old` with a non-member. Do nothing if `old`
        is empty.
        """
        if old:
            add = self._outsider(configuration).node_id
            remove = self.rng.choice(old)
            lists = frozenset({add}), frozenset[NodeId](), frozenset({remove})
            self.ask(leader, ChangeRequested(None, *lists, Millis(10 * self.world.plan.options.election_ms)))

    def _draw(self, process: Process, configuration: Configuration) -> ChangeRequested | TransferRequested:
        """Return a random leadership transfer or membership change for this configuration."""
        rng = self.rng
        election = self.world.plan.options.election_ms
        voters, learners = (sorted(ids) for ids in _member_ids(configuration))
        if rng.random() < 0.2:
            return TransferRequested(None, rng.choice((None, *voters)))
        add = set[NodeId]()
        learn = set[NodeId]()
        remove = set[NodeId]()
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
        """Pick a host to add to the cluster: usually a running non-member, otherwise a newly started host.

        Once the number of hosts reaches its limit, any existing host may be returned.
        """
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
        """Build a change that replaces or removes lost voters, and also adds or removes one more server.

        The removed server may be the leader. A node is added again only if the leader is connected to it,
        because a server without a log may stay connected to another process with the leader's node id
        (HELLO-7). The change has no effective timeout, so new servers can take as long as they need to catch
        up.

        Returns:
            The change, or None if the leader has not yet noticed that the lost servers are gone.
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
        """Return a non-member that is connected to the leader and belongs to no cluster, or start a new one."""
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
        """Return the node ids of voters that now run with a different storage id than the
        configuration lists.
        """
        stores = {server.node_id: server for server in configuration.voters}
        up = [process.server for process in self.world.up()]
        return [server.node_id for server in up if stores.get(server.node_id, server) != server]

    # ------------------------------------------------------------------------------------ reported outcomes

    def ended(self, process: Process, outcome: Outcome) -> None:
        """Record the outcome that a server reports for a request, and check that it is true."""
        request = outcome.key
        if not isinstance(request, Request) or request.result is not None or request.process is not process:
            raise Violation("exactly one outcome per request", f"{process.server}: {outcome}")
        request.result = outcome.result
        self._open[process].remove(request)
        self.world.counters.add(f"change {outcome.result}")
        if isinstance(request.event, TransferRequested):
            self._require_transferred(request)
        elif outcome.result is Result.DONE:
            self._require_done(request)
        elif outcome.result is not Result.UNCERTAIN:
            self._require_no_effect(request)

    def _require_transferred(self, request: Request) -> None:
        """Check that a DONE transfer ended the leadership, and that a REFUSED one sent no TimeoutNow."""
        process = request.process
        to = getattr(request.event, "to", None)
        if request.result is Result.DONE:
            is_false = process.raft.role is Role.LEADER and to != process.server.node_id
        else:
            is_false = request.result is Result.REFUSED and process.transfers_sent > request.transfers_sent
        if is_false:
            raise Violation("honest outcomes", f"{request} is {request.result} at {process.server}")

    def _require_done(self, request: Request) -> None:
        """Check that the requested configuration was committed after the request was made."""
        model = request.process.model
        assert model is not None
        assert request.before is not None
        target = request.target(request.before)
        for _, configuration in model.configurations[request.committed :]:
            if _member_ids(configuration) == target and not configuration.outgoing:
                return
        now = describe(model.configurations[-1].configuration)
        raise Violation("honest outcomes", f"{request} was reported as done, but the members are {now}")

    def _require_no_effect(self, request: Request) -> None:
        """Check that the log has no configuration that only this rejected request can explain."""
        before = request.before
        if before is None:
            return
        others = [each for each in self._open[request.process] if isinstance(each.event, ChangeRequested)]
        explained = {before, *(other.target(before) for other in others)}
        process = request.process
        for at, configuration in process.chain.configurations:
            lists = _member_ids(configuration)
            is_new = at >= request.first and lists == request.target(before) and lists not in explained
            if is_new and _appended(process, at):
                raise Violation("honest outcomes", f"{request} is {request.result}, but entry {at} has it")

    def require_cause(self, process: Process, before: Configuration, after: Configuration) -> None:
        """Check that a pending request or an automatic disk replacement explains a leader's new configuration.

        For a requested joint configuration, also check that every added voter and a majority of the new voters
        have answered the leader since the request.
        """
        now = _member_ids(before)
        then = _member_ids(after)
        if now == then and after.voters == before.voters and set(after.newcomers) <= set(before.newcomers):
            return
        if now == then and self.world.plan.options.replace_lost_disks:
            return
        changes = [each for each in self._open.get(process, ()) if isinstance(each.event, ChangeRequested)]
        causes = [request for request in changes if then in (now, request.target(now))]
        text = f"{process.server} appends [{describe(after)}] after [{describe(before)}]"
        if not causes:
            raise Violation("membership changes are requested", text)
        if after.outgoing:
            since = min(request.asked_at for request in causes)
            heard = {server for server, at in process.heard.items() if at >= since}
            alive = {process.server, *heard.intersection(process.raft._state.connected)}
            added = set(after.voters) - set(after.outgoing)
            if not (has_quorum(after._replace(outgoing=()), alive) and added <= alive):
                raise Violation("new voters are alive", f"{text}, and hears only {sorted(alive)}")

    def require_outcomes(self) -> None:
        """Check that every request has an outcome, unless its server crashed or its disk failed."""
        for process, requests in self._open.items():
            if requests and process.alive and not process.has_disk_error:
                raise Violation(
                    "exactly one outcome per request", f"{process.server} has not answered {requests[0]}"
                )


def _appended(process: Process, index: int) -> bool:
    """Return whether this process created the entry at `index`, as the leader of the entry's term."""
    term = process.chain.term_at(index)
    assert process.model is not None
    return term is not None and process.model.leaders[term] == (process.server, process.boot)
