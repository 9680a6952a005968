"""Liveness checks: once faults heal, a cluster must either make progress or report that it cannot.

Whether progress is possible is derived from the disk contents alone, so that a bug in the core or the
checker cannot be excused as an unrecoverable cluster.
"""

from collections.abc import Callable, Iterable
from itertools import permutations

from casty.raft.events import Result, Role
from casty.raft.messages import PreVoteRequest
from casty.raft.notices import CannotForm, MemberReplaced
from casty.raft.types import Members, ServerId
from tests.simulation.core.changes import Request
from tests.simulation.core.clients import Command
from tests.simulation.core.cluster_model import has_quorum
from tests.simulation.core.process import Process
from tests.simulation.core.reads import Read
from tests.simulation.core.violation import Violation
from tests.simulation.core.world import World

TIMEOUTS_MAX = 40
"""How many maximum election timeouts (2 × `election_ms`) a healed cluster may go without progress."""
LAST_COMMANDS = 10


def require_liveness(world: World) -> str:
    """Check that the cluster elects a leader, commits, changes members and serves reads once faults end.

    Returns:
        "live", or the reason why no election is possible: "majority lost" or "formation wedged".
    """
    timeout = TIMEOUTS_MAX * 2 * world.plan.options.election_ms
    healed_at = world.schedule.now
    _require_stable_storage_ids(world)
    if not _wait(world, timeout, lambda: _all_lead(world)):
        return _explain(world, healed_at)
    commands: list[Command] = []
    _require_eventually(world, timeout, "commands commit", lambda: _serve(world, commands))
    _replace_a_disk(world)
    if world.plan.change_every:
        for _ in range(world.rng.randint(1, 3)):
            changes: dict[Members, Request] = {}
            _require_eventually(world, timeout, "the members change", lambda: _change_members(world, changes))  # noqa: B023
    _require_eventually(world, timeout, "all servers catch up", lambda: _all_caught_up(world))
    _require_eventually(world, timeout, "barriers are passed", lambda: _all_passed(world))
    _require_eventually(world, timeout, "removed servers know it", lambda: _all_informed(world))
    _require_quiet_leader(world)
    reads: dict[Process, Read] = {}
    _require_eventually(world, timeout, "reads complete", lambda: _all_read(world, reads))
    _wait(world, timeout, lambda: world.clients.unanswered() is None)  # a removed server's disk may be slow
    world.clients.require_outcomes()
    world.changes.require_outcomes()
    world.reads.require_answers()
    return "live"


def _require_eventually(world: World, timeout: int, what: str, reached: Callable[[], bool]) -> None:
    """Run the simulation until `reached()` is true, and raise a `Violation` named `what` if it stalls first."""
    if not _wait(world, timeout, reached):
        raise Violation(f"liveness: {what}", "; ".join(_describe(process) for process in world.up()))


def _wait(world: World, timeout: int, reached: Callable[[], bool]) -> bool:
    """Run the simulation until `reached()` is true, or return False after `timeout` ms without progress.

    Progress resets the timeout, because a slow disk may need a long time to work through its backlog.
    """
    last = _progress(world)
    since = world.schedule.now
    while not reached():
        world.schedule.run(world.schedule.now + world.plan.options.heartbeat_ms)
        if (progress := _progress(world)) != last:
            last = progress
            since = world.schedule.now
        elif world.schedule.now > since + timeout:
            if not _stop_a_duplicate(world):
                return False
            since = world.schedule.now
    return True


def _stop_a_duplicate(world: World) -> bool:
    """Stop one process whose duplicate node id blocks a member's connection, and return whether there was one.

    The specification leaves this to the operator (HELLO-12).
    """
    up = world.up()
    for member, duplicate in permutations(up, 2):
        is_duplicate = member.server.node_id == duplicate.server.node_id and not world.is_member(duplicate.host)
        if is_duplicate and any(_may_keep_duplicate(process, duplicate, member) for process in up):
            duplicate.host.crash(power=False)
            duplicate.host.stopped = True
            world.counters.add("duplicates stopped by the operator")
            return True
    return False


def _may_keep_duplicate(process: Process, duplicate: Process, member: Process) -> bool:
    """Return whether `process` is connected to `twin` and is allowed to keep it in place of `member`.

    That is the case if it cannot reach `member`, or if its log gives it no reason to prefer `member`.
    """
    if duplicate.server not in process.raft._state.connected:
        return False
    configuration = process.chain.configuration
    dials = configuration is not None and member.server in configuration.servers  # spec PEER-18
    meets = dials or process.world.network.can_dial(member.host, process.host)
    return not (meets and _prefers(process, member, duplicate))


def _describe(process: Process) -> str:
    status = process.raft.status()
    last = f"{status.last_log_index}@{status.last_log_term}"
    place = f"commit {status.commit_index}, durable {status.durable_index}, log {status.snapshot_index}..{last}"
    return f"{process.server} {status.membership_state} {status.role} term {status.term} {place}"


def _progress(world: World) -> object:
    """Return each server's applied and durable index, which advance whenever the cluster makes progress."""
    return [(process.machine.applied, process.raft.status().durable_index) for process in world.up()]


def _serve(world: World, commands: list[Command]) -> bool:
    """Propose a command to the leader unless one is pending, and return whether enough have committed."""
    if not commands or commands[-1].outcome is not None:
        leaders = _leaders(world)
        if leaders:
            commands.append(world.clients.propose(leaders[-1], world.plan.command_bytes_max))
    return sum(command.outcome == "committed" for command in commands) >= LAST_COMMANDS


def _replace_a_disk(world: World) -> None:
    """In half of the runs, restart a follower with an empty disk.

    The leader must not assume that the new disk has the entries of the old one (LEADER-7).
    """
    if world.rng.random() < 0.5:
        return
    for origin in electable(world):
        leader = _leader_of(world, origin)
        if leader is None or leader.chain.configuration is None:
            continue
        configuration = leader.chain.configuration
        listed = {process.server: process for process in world.up() if process.server in configuration.voters}
        others = [p for p in listed.values() if p is not leader and not world.has_duplicate(p.host)]
        if others and has_quorum(configuration, listed.keys() - {others[0].server}):
            host = others[0].host
            host.crash(power=False)
            if not world.plan.memory_only:
                host.lose()
            host.start()
            world.counters.add("disks replaced after the heal")


def _change_members(world: World, changes: dict[Members, Request]) -> bool:
    """Drive one membership change in each cluster, and return whether all of them are done.

    Each change drops the lost servers, and adds or removes one more. Clusters take turns, because two of them
    might try to add the same fresh server.
    """
    for origin in electable(world):
        change = changes.get(origin)
        leader = _leader_of(world, origin)
        if change is not None and change.result is Result.DONE:
            continue
        if change is not None and change.result is Result.REFUSED:
            raise Violation("liveness: the members change", f"{change} was refused although no fault is active")
        if leader is not None and (change is None or change.result is not None):
            again = change.event if change is not None and change.result is Result.BUSY else None
            event = again or world.changes.repair(leader)
            if event is not None:
                changes[origin] = world.changes.ask(leader, event)
        return False
    return True


def _leaders(world: World) -> list[Process]:
    return [process for process in world.up() if process.raft.role is Role.LEADER]


def _leader_of(world: World, origin: Members) -> Process | None:
    """Return the cluster's leader if it is a voter, has committed in its term and has no change in progress."""
    for process in _leaders(world):
        model = process.model
        configurations = process.chain.configurations
        if model is not None and model.origin == origin:
            commit_term = process.chain.term_at(process.commit)
            now = configurations[-1].configuration
            is_stable = configurations[-1].at <= process.commit and not now.outgoing and not now.newcomers
            is_ready = is_stable and process.server in now.voters and commit_term == process.raft.status().term
            return process if is_ready else None
    return None


def _all_lead(world: World) -> bool:
    """Return whether at least one cluster can elect a leader, and every such cluster has one."""
    origins = electable(world)
    return bool(origins) and all(_leader_of(world, origin) is not None for origin in origins)


def _all_caught_up(world: World) -> bool:
    for origin in electable(world):
        leader = _leader_of(world, origin)
        if leader is None:
            return False
        for process in _followers(world, origin):
            if process.machine.applied != leader.machine.applied or process.model is not leader.model:
                return False
        if leader.machine.applied != leader.raft.log.last_index:
            return False
    return True


def _all_passed(world: World) -> bool:
    """Return whether every server that receives a leader's log has passed all of its read barriers."""
    return not any(process.barriers for origin in electable(world) for process in _followers(world, origin))


def _all_read(world: World, reads: dict[Process, Read]) -> bool:
    """Request a read index for each follower from its leader, and return whether all can serve their read."""
    up = {process.server: process for process in world.up()}
    followers = [process for origin in electable(world) for process in _followers(world, origin)]
    for process in followers:
        read = reads.get(process)
        leader = process.raft.status().leader
        if leader in up and (read is None or read.has_failed):
            reads[process] = world.reads.ask(up[leader])
    return all(process in reads and reads[process].is_served_by(process) for process in followers)


def _followers(world: World, origin: Members) -> list[Process]:
    """Return the processes that must receive the cluster's log, including the leader (MEMBERS-6).

    These have a node id in the configuration and belong to no other cluster. A duplicate of a running member is
    excluded (HELLO-12). Fresh servers are excluded if two servers with cluster state share the leader's node
    id, because they may be connected to the wrong one.
    """
    leader = _leader_of(world, origin)
    if leader is None or leader.chain.configuration is None:
        return []
    up = world.up()
    here = {process.server for process in up}
    ids = {member.node_id: member for member in leader.chain.configuration.servers}
    same = [server for server in here if server.node_id == leader.server.node_id and world.bound_to(server)]
    reached = (origin,) if len(same) > 1 else (None, origin)
    return [
        process
        for process in up
        if (member := ids.get(process.server.node_id)) is not None
        and (member == process.server or member not in here)
        and world.bound_to(process.server) in reached
    ]


def _all_informed(world: World) -> bool:
    """Return whether every removed server knows that it was removed (MEMBERS-6).

    This can lag behind the other checks: a change does not wait for the servers that it removes, and the leader
    may not be connected to them yet.
    """
    for origin in electable(world):
        leader = _leader_of(world, origin)
        if leader is None or leader.chain.configuration is None:
            return False
        members = leader.chain.configuration.servers
        if not all(holder.server in members or _is_informed(holder) for holder in _holders(world, leader)):
            return False
    return True


def _is_informed(removed: Process) -> bool:
    """Return whether a removed server has committed its whole log, including its removal.

    Until then, it is allowed to campaign (MEMBERS-5).
    """
    chain = removed.chain
    is_named = chain.configuration is None or removed.server in chain.configuration.servers
    return not is_named and removed.commit == chain.last


def _holders(world: World, leader: Process) -> list[Process]:
    """Return the servers that have a log of the leader's cluster and that the leader must be able to reach.

    Servers with a duplicated node id are excluded. If the leader's own id is duplicated, so are the servers
    that do not prefer the leader to its duplicates (HELLO-12).
    """
    up = world.up()
    duplicates = [p for p in up if p.server.node_id == leader.server.node_id and p is not leader]
    return [
        process
        for process in up
        if process.model is leader.model
        and process.chain.last
        and not world.has_duplicate(process.host)
        and all(_prefers(process, leader, duplicate) for duplicate in duplicates)
    ]


def _prefers(process: Process, one: Process, other: Process) -> bool:
    """Return whether `process` must prefer `one` to `other`, which has the same node id (HELLO-12)."""
    configuration = process.chain.configuration
    locked = process.world.bound_to(process.server) or ()

    def need(each: Process) -> tuple[bool, bool, bool]:
        if configuration is None:
            return each.server in locked, False, each.chain.last > 0
        return configuration.has_vote(each.server), each.server in configuration.servers, each.chain.last > 0

    return need(one) > need(other)


def _require_quiet_leader(world: World) -> None:
    """Check that a fault-free cluster keeps its leader and that no server campaigns (LEADER-1, ELECT-2).

    Fresh servers that every member refuses may form their own cluster meanwhile (FORM-4). A removed leader of
    an earlier term may not know of its successor yet, but must step down during the check.
    """
    leaders = [leader for origin in electable(world) if (leader := _leader_of(world, origin)) is not None]
    holders = [holder for leader in leaders for holder in _holders(world, leader)]
    origins = set(world.checker.models)
    before = _terms(filter(_is_latest, _leaders(world)), origins)
    asked = _pre_votes(holders)
    world.schedule.run(world.schedule.now + 6 * world.plan.options.election_ms)
    if before != (after := _terms(_leaders(world), origins)):
        raise Violation("liveness: the leader stays", f"{before}, then {after}")
    if asked != _pre_votes(holders):
        raise Violation("liveness: the leader is heard", "a server still asked for pre-votes")


def _is_latest(leader: Process) -> bool:
    """Return whether no leader of a later term has been elected in this leader's cluster."""
    return leader.model is None or leader.raft.status().term == max(leader.model.leaders)


def _terms(leaders: Iterable[Process], origins: set[Members]) -> dict[str, int]:
    """Return the term of each leader that belongs to one of the clusters in `origins`, keyed by server name."""
    return {str(p.server): p.raft.status().term for p in leaders if p.raft.origin in origins}


def _pre_votes(processes: list[Process]) -> int:
    """Return the total number of pre-vote requests that these processes have sent."""
    requests = (request for process in processes for request in process.asked.values())
    return sum(isinstance(request, PreVoteRequest) for request in requests)


# ---------------------------------------------------------------------------------- which elections can succeed


def electable(world: World) -> list[Members]:
    """Return the founding members of each cluster whose running servers can elect a leader (FORM-3
    to FORM-5).
    """
    here = {process.server for process in world.up()}
    bound = {server: world.bound_to(server) for server in here}
    origins = {origin for origin in bound.values() if origin is not None}
    found = [origin for origin in origins if _is_electable(world, origin, bound)]
    if not origins and len(here) == world.plan.options.expected_size:
        found.append(tuple(sorted(here)))
    return sorted(found)


def _is_electable(world: World, origin: Members, bound: dict[ServerId, Members | None]) -> bool:
    """Return whether some running server of this cluster could win an election, judging by the disks.

    A server can win if its log is at least as up to date as those of a quorum of its own configuration. If no
    server has a log yet, every founding member must be available.
    """
    ours = [server for server in bound if bound[server] == origin]
    chains = {server: world.checker.disk_models[server].chain for server in ours}
    ends = {server: (chain.last_term, chain.last) for server, chain in chains.items()}
    if any(last for _, last in ends.values()):
        return any(
            chain.configuration is not None
            and has_quorum(chain.configuration, {voter for voter in ours if ends[voter] <= ends[server]})
            for server, chain in chains.items()
        )
    fresh = [server for server in origin if server in bound and bound[server] is None]
    if len(ours) + len(fresh) < len(origin):
        return False
    return not fresh or set(bound) == set(origin)


def _explain(world: World, healed_at: int) -> str:
    """Return the verdict for a run without a leader, or raise `Violation` if an election was possible."""
    origins = electable(world)
    if origins:
        states = "; ".join(_describe(process) for process in world.up())
        raise Violation("liveness: a leader is elected", f"{len(origins)} clusters could elect one: {states}")
    formed = [model for model in world.checker.models.values() if model.committed]
    world.counters.add("majorities lost" if formed else "formations wedged")
    if not formed:
        _require_notice(world, healed_at)
    return "majority lost" if formed else "formation wedged"


def _require_stable_storage_ids(world: World) -> None:
    """Check that no locked member list names a server whose storage id changed in a mere restart (FORM-15)."""
    for server, disk_model in world.checker.disk_models.items():
        gone = world.checker.renamed.intersection(disk_model.hard_state.lock or ())
        if gone:
            raise Violation("listed servers keep their storage ids", f"{server} is locked to {min(gone)}")


def _require_notice(world: World, healed_at: int) -> None:
    """Check that each server that can see why cluster formation is stuck has logged the reason (FORM-11)."""
    up = world.up()
    ids = {process.server.node_id: process.server for process in up}
    for process in up:
        disk_model = world.checker.disk_models[process.server]
        lock = disk_model.hard_state.lock
        if disk_model.chain.last > 0 or not lock:
            due = not lock and disk_model.chain.last == 0 and len(ids) > world.plan.options.expected_size
        else:
            due = any(ids.get(member.node_id, member) != member for member in lock)
        said = any(
            who is process and isinstance(notice, (CannotForm, MemberReplaced))
            for _, who, notice in world.notices
        )
        if due and not said:
            raise Violation(
                "stuck formation is reported",
                f"{process.server}, {process.raft.status().membership_state}, logged no reason",
            )
