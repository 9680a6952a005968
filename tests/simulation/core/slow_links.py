"""Checks that a cluster is steady on links with little bandwidth and long round trips.

Under random faults, any election or retransmission may be justified. These checks therefore run first, on a new
cluster with a calm network, and inject one fault at a time. The random faults then continue on the same links.
"""

from collections import Counter
from collections.abc import Callable

from casty.raft.events import LeaderDown, Role
from casty.raft.messages import InstallSnapshotRequest, PreVoteRequest
from tests.simulation.core.host import Host
from tests.simulation.core.process import Process
from tests.simulation.core.violation import Violation
from tests.simulation.core.world import World

TIMEOUTS_MAX = 60
"""How many election timeouts a step may take if it has no tighter limit."""


def require_steady_cluster(world: World) -> None:
    """Form a cluster, and check how it handles a large command, a failover, a snapshot and dead connections."""
    world.network.calm = True
    world.stalls_allowed = False
    for host in world.hosts:
        host.start()
    _require_leader_survives_large_command(world)
    crashed = _require_failover_in_one_term(world)
    _require_snapshot_is_sent_once(world, crashed)
    _require_blocked_leader_steps_down(world, reconnects=False)
    _require_blocked_leader_steps_down(world, reconnects=True)
    world.network.calm = False
    world.stalls_allowed = True
    world.counters.add("clusters checked on slow links")


def _require_leader_survives_large_command(world: World) -> None:
    """Check that a command that is long in transit causes no election, and delays no read (LEADER-14)."""
    leader = _settle(world)
    size = world.plan.large_command_bytes
    _announce(world, f"a command of {size} bytes")
    since = world.schedule.now
    command = world.clients.propose(leader, size, bytes_min=size)
    read = world.reads.ask(leader)
    is_read_prompt = _run(world, 1, lambda: read.index is not None)
    _run(world, TIMEOUTS_MAX, lambda: command.outcome is not None)
    restless = [str(process.server) for process in world.up() if _has_asked_for_pre_votes(process, since)]
    if restless or command.outcome != "committed":
        text = f"{size} bytes were {command.outcome}, and these servers asked for pre-votes: {restless}"
        raise Violation("a large command deposes no leader", text)
    if not is_read_prompt:
        raise Violation("reads overtake a large command", f"{leader.server} took over an election timeout")


def _has_asked_for_pre_votes(process: Process, since: int) -> bool:
    sent = (process.asked[key] for key, at in process.asked_at.items() if at > since)
    return any(isinstance(request, PreVoteRequest) for request in sent)


def _require_failover_in_one_term(world: World) -> Host:
    """Crash the leader, check that the next term elects its successor (PREVOTE-1), and return its host.

    All followers learn of the crash together, as its connections close. If each waited for its own redial, the
    jitter could start two rounds just over one network delay apart, and those may split the vote.
    """
    leader = _settle(world)
    term = leader.status.term
    _announce(world, "a failover")
    leader.host.crash(power=False)
    world.schedule.run(world.schedule.now + world.plan.latency[1])
    for process in world.up():
        process.handle(LeaderDown(leader.server))
    successor = _settle(world)
    terms = successor.status.term - term
    if terms != 1:
        raise Violation("a failover takes one term", f"{successor.server} was elected after {terms} terms")
    return leader.host


def _require_snapshot_is_sent_once(world: World, crashed: Host) -> None:
    """Restart a host whose entries have been compacted, and count the bytes that it is sent (SNAP-16).

    In half of the runs, one chunk is lost before it reaches the link, and the leader must send it again.
    """
    leader = _settle(world)
    missed = leader.raft.log.last_index
    while leader.raft.log.base_index < missed:
        for _ in range(world.plan.snapshot_every):
            world.clients.propose(leader, 0)
        leader = _settle(world)
    loses_chunk = world.rng.random() < 0.5
    _announce(world, "a snapshot that loses a chunk" if loses_chunk else "a snapshot")
    world.network.loses_next_chunk = loses_chunk
    crashed.start()
    _settle(world)
    sent: Counter[tuple[int, int]] = Counter()
    for chunk in _chunks_on_route(world, leader, crashed):
        sent[chunk.checksum, chunk.size] += len(chunk.data)
    for (_, size), count in sent.items():
        if count > size:
            raise Violation("a snapshot is sent once", f"{leader.server} sent {count} bytes for {size}")


def _chunks_on_route(world: World, leader: Process, host: Host) -> list[InstallSnapshotRequest]:
    """Return the chunks that the leader's current connection to a host has carried.

    Earlier connections do not count, because a reconnection may repeat the chunk that was in flight.
    """
    assert host.holds is not None
    route = world.network.route(leader, host.holds)
    assert route is not None, "the host has just caught up"
    seqs = [seq for to_acceptor, seq in route.sent if to_acceptor == (leader is route.dialler)]
    requests = [leader.asked[host.holds, seq] for seq in seqs]
    return [request for request in requests if isinstance(request, InstallSnapshotRequest)]


def _require_blocked_leader_steps_down(world: World, *, reconnects: bool) -> None:
    """Check that out-of-band heartbeats do not keep a leader that cannot replicate in office (LEADER-14).

    With `reconnects`, its connections are also reset every two election timeouts, which must gain it no time.
    """
    leader = _settle(world)
    _announce(world, "a blocked leader that reconnects" if reconnects else "a blocked leader")
    size = 2 * world.plan.options.slow_link_bytes
    world.network.block(leader.host)
    world.clients.propose(leader, size, bytes_min=size)
    # The command may take three election timeouts, and the leader notices its lost quorum in under three more.
    for _ in range(3):
        if _run(world, 2, lambda: leader.raft.role is not Role.LEADER):
            world.network.unblock()
            return
        if reconnects:
            _reset_routes(world, leader)
    raise Violation("a leader that cannot replicate steps down", f"{leader.server} still leads")


def _reset_routes(world: World, leader: Process) -> None:
    for process in world.up():
        connection = world.network.route(leader, process.server)
        if connection is not None:
            world.network.reset(connection)


def _settle(world: World) -> Process:
    """Run until every running server has applied the whole log of a leader, and return that leader."""
    _run(world, TIMEOUTS_MAX, lambda: _idle_leader(world) is not None)
    leader = _idle_leader(world)
    if leader is None:
        applied = {str(process.server): process.machine.applied for process in world.up()}
        raise Violation("liveness: servers catch up on slow links", f"they have applied {applied}")
    return leader


def _idle_leader(world: World) -> Process | None:
    """Return the leader if every running server has applied its whole log."""
    up = world.up()
    for leader in up:
        if leader.raft.role is Role.LEADER:
            last_index = leader.raft.log.last_index
            return leader if all(process.machine.applied == last_index for process in up) else None
    return None


def _run(world: World, timeouts: int, reached: Callable[[], bool]) -> bool:
    """Run until `reached()` is true, for at most `timeouts` election timeouts. Return whether it is true."""
    return reached() or world.schedule.run(
        world.schedule.now + timeouts * world.plan.options.election_ms, reached
    )


def _announce(world: World, step: str) -> None:
    if world.trace is not None:
        world.trace.world(f"--- {step}")
