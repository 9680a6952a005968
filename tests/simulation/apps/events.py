"""Simulated operator actions, operator mistakes and incidents.

Faults may occur during an event until it calls `require_service`. Each event leaves a cluster that can heal.
"""

import errno
import math
import re
import sqlite3
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from casty import ActorNotFoundError, CastyError, NotExecutedError
from casty.testing.sim.network import End
from casty.testing.sim.process import Host
from tests.simulation.apps import (
    archive_events,
    archive_owners,
    article_events,
    bank_events,
    delivery_events,
    health,
    hostile_actors,
    hostile_clients,
    load,
    new_clusters,
    paging,
    room_events,
)
from tests.simulation.apps.accounts import MAIN
from tests.simulation.apps.application import LEASE_SECONDS, POISON
from tests.simulation.apps.bank_clients import order
from tests.simulation.apps.busy_actors import busy_actors
from tests.simulation.apps.health import require_service
from tests.simulation.apps.node import PORT, Node
from tests.simulation.apps.overload import overload
from tests.simulation.apps.workloads import burst, echo, start_commands
from tests.simulation.apps.world import EPOCH, World

YEAR_SECONDS = 365 * 86_400.0
FROZEN_SECONDS = 8.0
SEARCH_SECONDS = 3.5
"""The time a light client needs to ping a silent leader, give up, and connect to the other members."""
REDIAL_SECONDS = 0.4
"""The time allowed for reconnecting, which is immediate if the lost connection was stable (spec PEER-5)."""
ONE_WAY_SECONDS = 2.0
"""The time after which a node that cannot dial a peer uses that peer's inbound connection (spec PEER-13)."""
READY_SECONDS = 5.0

CHANGES = "a healed cluster changes its members"


def _start_burst(world: World, hosts: list[Host]) -> None:
    """Start a burst of calls on one of `hosts`, and return while they are in flight."""
    for node in world.running([world.rng.choice(hosts)]):
        node.start_user(burst, "burst")
    world.wait(world.rng.uniform(0, 3 * world.plan.latency[1]))


def _leader_or_any(world: World) -> Host:
    return world.rng.choice((world.leader, None)) or world.rng.choice(world.members)


def _take_snapshots(world: World) -> None:
    for host in world.members:
        world.try_on(host, lambda node: node.started.create_snapshot())


# ------------------------------------------------------------------------------------------ clocks and sessions


def clock(world: World) -> None:
    """Make the wall clock of one or all members jump, check the log's time, and correct the clocks."""
    world.loses_sessions_until = math.inf
    is_healthy = world.healthy_since < math.inf
    ahead = health.log_time(world) - world.clock.now - EPOCH if is_healthy else math.inf
    hosts = world.rng.choice(([_leader_or_any(world)], [_leader_or_any(world)], world.members))
    _start_burst(world, world.hosts)
    jump = world.rng.choice((-1, 1, 1)) * world.rng.choice((30.0, 7200.0, YEAR_SECONDS))
    if affects_majority := 2 * len(hosts) > world.plan.size:
        world.jumps_until = math.inf
        world.bank.jobs.record_jump(is_over=False)
    for host in hosts:
        host.wall_clock_offset += jump
    world.note(f"the clocks of {[world.name_of(host) for host in hosts]} jump by {jump:g} s")
    world.wait(3.0)
    if is_healthy:
        health.require_time_passes(world)
        error = health.log_time(world) - world.clock.now - EPOCH
        if not affects_majority and not -1.0 < error < ahead + 1.0:
            world.fail("log time follows the majority's clocks", f"it is wrong by {error:.1f} s")
    for host in hosts:
        host.wall_clock_offset = EPOCH
    world.wait(2.0)
    if affects_majority:
        world.jumps_until = world.clock.now
        world.bank.jobs.record_jump(is_over=True)


def evict(world: World) -> None:
    """Evict all sessions three times, while calls are in flight."""
    world.loses_sessions_until = math.inf
    for _ in range(3):
        _start_burst(world, world.hosts)
        if world.leader is not None:
            world.try_on(world.leader, lambda leader: leader.engine.evict_sessions())
        world.wait(1.0)


# --------------------------------------------------------------------------------------- calls that could block


def slow_apply(world: World) -> None:
    """Block the apply callback for longer than a lease lasts. Replicated actors must not wait for it."""
    is_healthy = world.healthy_since < math.inf
    world.slow_until = math.inf
    world.hangs_until = world.clock.now + 2 * LEASE_SECONDS
    _start_burst(world, [world.leader or world.members[0]])
    world.wait(0.5)
    if is_healthy:
        load.require_progress(world, "a callback that hangs")
    world.wait(2 * LEASE_SECONDS)


def slow_snapshot(world: World) -> None:
    """Take a snapshot whose callback runs for longer than a lease lasts."""
    world.slow_until = math.inf
    world.snapshot_seconds = 2 * LEASE_SECONDS
    world.try_on(_leader_or_any(world), lambda node: node.started.create_snapshot())
    world.snapshot_seconds = 0.0
    world.wait(2 * LEASE_SECONDS)  # other members may have begun one, too


def wrong_actor(world: World) -> None:
    """Require that a message to an unknown actor type is rejected immediately."""

    async def call(node: Node) -> None:
        began = world.clock.now
        try:
            await node.caller.ref("acount/1").ask("look", timeout=8.0)
        except CastyError as error:
            if (took := world.clock.now - began) > 1.0 or not isinstance(error, ActorNotFoundError):
                node.violate_if_healthy(
                    "rejects unknown actor types immediately", f"{error!r} after {took:.1f} s", took
                )

    world.try_on(world.rng.choice(world.hosts), call)
    world.wait(1.0)


# ---------------------------------------------------------------------------------------------- errors in apply


def local_error(world: World) -> None:
    """Make the apply callback fail on one member with a local error, such as a full disk."""
    errors = [OSError(errno.ENOSPC, "no space left"), MemoryError(), sqlite3.OperationalError("disk is full")]
    for node in world.running([_leader_or_any(world)]):
        if node.ledger is not None:
            node.ledger.error = world.rng.choice(errors)
        _start_burst(world, world.hosts)
        require_service(world)
        world.wait(1.0)


def poison(world: World) -> None:
    """Append a command that stops every member, then skip the log entry that their errors name."""
    require_service(world)
    world.failures.clear()
    if "callback" not in world.used_features:
        return

    async def call(node: Node) -> None:
        if not await node.started.append_command(node.command(POISON), timeout=2.0):
            raise NotExecutedError(f"{node.name} does not lead")

    outcome = world.try_on(world.leader or world.members[0], call)
    if not world.wait(5.0, lambda: world.failures):
        if outcome is None or outcome.startswith("ApplyError"):
            world.fail("a MemoryError stops the member", f"no member stopped; the call's outcome was {outcome}")
        return  # no leader accepted the command
    if (name := re.search(r"\d+:\d+:[0-9a-f]{8}", world.failures[0])) is None:
        world.fail("the error names the entry to skip", world.failures[0])
    world.skips.append(name[0])
    for host in world.members:
        world.restart(host)
    require_service(world)
    for host in world.members:
        world.retry_on("a member takes a snapshot", host, lambda node: node.started.create_snapshot())
    world.skips.clear()


# ------------------------------------------------------------------------------------------------------ deploys


def deploy(world: World) -> None:
    """Deploy the apply callback if it is not in use yet, and then a change to its commands."""
    if "callback" not in world.used_features:
        _deploy(world, "callback", is_used=world.rng.random() < 0.5)
    if "callback" in world.used_features:
        feature, is_used = world.rng.choice(
            (("field", False), ("field", False), ("field", True), ("type", True))
        )
        _deploy(world, feature, is_used=is_used)


def _deploy(world: World, feature: str, *, is_used: bool) -> None:
    """Roll out `feature` to all hosts. Unless the application uses the feature, roll it back afterward."""
    old = world.features[world.members[0]]
    if feature in old:
        return
    if is_used:
        world.used_features.add(feature)
        # A leader checks commands only against members that it has seen since it started (spec REQUEST-6).
        world.may_lack_types = world.faults is not None
    world.roll_out(old | {feature}, world.hosts)
    world.may_lack_types = False
    require_service(world)
    if not is_used:
        _take_snapshots(world)
        require_service(world)  # so that the log has entries of the new version, too
        world.roll_out(old, world.hosts)
    elif feature == "callback" and world.plan.size > 1:
        _roll_back_by_mistake(world, old)


def _roll_back_by_mistake(world: World, old: frozenset[str]) -> None:
    """Deploy a version without the apply callback to one member, and make that member the leader.

    It cannot apply the log, so it must transfer leadership away.
    """
    host = world.rng.choice(world.members)
    others = world.clients
    world.roll_out(old, [host])
    require_service(world, others)
    world.try_on(
        world.nodes[-1], lambda node: node.started.transfer_leadership(world.name_of(host), timeout=2.0)
    )
    world.wait_until(
        "a member that cannot apply the log steps down",
        lambda: world.leader not in (None, host),
        "no other member leads",
    )
    require_service(world, others)
    world.roll_out(old | {"callback"}, [host])


# ------------------------------------------------------------------------------------------ unavailable members


def _ends(host: Host) -> list[End]:
    """Return the host's ends of its established connections."""
    return [end for end in host.interface.ends if hasattr(end, "peer")]


def _reset_connections(host: Host) -> None:
    for end in _ends(host):
        end.reset()
        end.peer.reset()


def _any_follower(world: World) -> Host:
    """Return a random follower, or the leader if it is the only member."""
    return world.rng.choice([host for host in world.members if host is not world.leader] or world.members)


def failover(world: World) -> None:
    """Kill the leader after it commits a client's messages but before its responses arrive."""
    leader = world.leader
    client = world.rng.choice(world.clients)
    if leader is not None:
        world.network.cut(leader.address, client.address)
        _start_burst(world, [client])
        world.wait(0.3)
        if leader.process is not None:
            world.kill(leader, power=True)
        world.network.heal(leader.address, client.address)
    world.wait(3.0)


def deaf_leader(world: World) -> None:
    """Drop all traffic from the followers to the leader, so that its successor commits its entries."""
    leader = world.leader or world.members[0]
    links = [(host.address, leader.address) for host in world.members if host is not leader]
    if "forwarding" in world.plan.work:
        # Let requests reach the leader just before the cut. It appends them, but cannot report a commit.
        for node in world.running(world.members):
            node.start_user(_forward_commands, f"forward at {world.clock.now}")
        world.wait(world.plan.latency[1])
    for link in links:
        world.network.cut(*link)
    _start_burst(world, [leader])
    world.try_on(leader, _append_if_possible)
    for link in links:
        world.network.heal(*link)


async def _forward_commands(node: Node, rng: Random) -> None:
    start_commands(node, rng, forward=True)


async def _append_if_possible(node: Node) -> None:
    if node.uses_commands and node.started.is_leader:
        await node.append(5.0)


def fall_behind(world: World) -> None:
    """Drop traffic from the other members to one follower, so that it must catch up from a snapshot."""
    followers = [host for host in world.members if host is not world.leader]
    if not followers:
        return
    late = world.rng.choice(followers)
    others = [host for host in world.members if host is not late]
    world.wait(-world.clock.now % 2.0)  # until the next race for a lease
    for host in others:
        world.network.cut(host.address, late.address)
    world.wait(world.rng.uniform(1, 7))
    _take_snapshots(world)
    _reset_connections(late)
    for host in others:
        world.network.heal(host.address, late.address)


def remove(world: World) -> None:
    """Remove a running member, preferably the one that runs the singleton, and add it again."""
    if world.plan.size == 1:
        return
    host = world.singleton_work[0].host if world.singleton_work else world.rng.choice(world.members)
    others = [each for each in world.members if each is not host]
    names = [world.name_of(host)]
    world.try_on(others[0], lambda node: node.started.change_members(remove=names, timeout=3.0))
    world.stop_faults()
    world.retry_on(CHANGES, others[0], lambda node: node.started.change_members(remove=names, timeout=3.0))
    health.require_singleton(world, others)
    world.retry_on(CHANGES, others[0], lambda node: node.started.change_members(add=names, timeout=3.0))


def reshuffle(world: World) -> None:
    """Request concurrent membership changes and leadership transfers from random nodes."""
    names = [world.name_of(host) for host in world.members]

    async def change(node: Node, rng: Random) -> None:
        one, other = rng.sample(names, 2)
        changes: list[dict[str, list[str]]] = [
            {"add": [one, other]},
            {"remove": [one]},
            {"add": [one], "remove": [other]},
            {"learners": [one]},
        ]
        timeout = rng.choice((0.2, 3.0))
        if rng.random() < 0.2:
            call = node.started.transfer_leadership(one, timeout=timeout)
        else:
            call = node.started.change_members(**rng.choice(changes), timeout=timeout)
        await node.check_timeout("a change", call, timeout)

    if world.plan.size == 1:
        return
    for host in world.rng.choices(world.nodes, k=12):
        for node in world.running([host]):
            node.start_task(change(node, world.rng))
        world.wait(world.rng.uniform(0, 1))
    world.stop_faults()
    for _ in range(2):  # a removal may still be in flight from before a partition
        world.wait(health.RECONNECT_SECONDS / 2)
        world.retry_on(CHANGES, world.nodes[-1], lambda node: node.started.change_members(names, timeout=5.0))


def lost_disk(world: World) -> None:
    """Restart a follower with an empty disk, and add it back through any other node."""
    require_service(world)
    health.become_healthy(world)
    world.healthy_since = math.inf
    if world.plan.size == 1:
        return
    host = _any_follower(world)
    world.take_down([host])
    host.disk.replace()
    world.joiners.append(host)
    world.bring_up()
    world.wait(health.RECONNECT_SECONDS)
    other = world.rng.choice([each for each in world.nodes if each is not host])
    names = [world.name_of(host)]
    world.retry_on("a lost disk is replaced", other, lambda node: node.started.change_members(names))


def power_cuts(world: World) -> None:
    """Cut the power of all members repeatedly during writes, sometimes just after a snapshot."""
    for _ in range(4):
        if world.rng.random() < 0.5:
            _take_snapshots(world)
        world.wait(0.2)
        for host in world.members if world.rng.random() < 0.5 else ():
            host.disk.stalled_until = max(host.disk.stalled_until, world.clock.now + 0.3)
        _start_burst(world, [world.leader or world.members[0]])
        world.wait(world.rng.uniform(1, 3) * world.commit_seconds)
        for host in world.members:
            if host.process is not None:
                world.kill(host, power=True)
        world.wait(2.0)


def quiet(world: World) -> None:
    """Stop the workload, and require that the nodes recover from lost connections and a restart unaided.

    Traffic hides some bugs: the next command completes what a snapshot left unfinished, and the next peer list
    makes a node reconnect.
    """
    health.become_healthy(world)
    world.healthy_since = math.inf
    world.is_working = False
    world.wait(health.RECONNECT_SECONDS)
    world.is_quiet = True
    nodes = {host.address for host in world.nodes}

    def connections() -> Counter[tuple[str, str]]:
        """Count the connections between nodes, by dialing and accepting address."""
        ends = [end for host in world.nodes for end in _ends(host) if end.there.port == PORT]
        return Counter((end.here.host, end.there.host) for end in ends if end.there.host in nodes)

    before = connections()
    for host in world.nodes:
        _reset_connections(host)
    world.wait(world.plan.latency[1])
    if not world.wait(REDIAL_SECONDS, lambda: connections() == before):
        world.fail("lost connections are reestablished", f"these are missing: {before - connections()}")
    world.wait(ONE_WAY_SECONDS)
    world.is_quiet = False
    _return_after_snapshot(world)
    world.is_working = True
    for host in world.hosts:  # a restart also restarts the workloads
        world.restart(host)
        world.wait(1.0)


def _return_after_snapshot(world: World) -> None:
    """Cut a member's power after a snapshot. It must become ready and reach all nodes without new commands."""
    host = _any_follower(world)
    world.retry_on("a member takes a snapshot", host, lambda node: node.started.create_snapshot())
    lines = len(world.trace)
    world.kill(host, power=True)
    world.wait_until("a member starts", lambda: world.running([host]), world.name_of(host))
    if (failure := world.try_on(host, lambda node: node.become_ready(READY_SECONDS))) is not None:
        world.fail("a member becomes ready", failure)
    for other in world.nodes:
        world.retry_on("nodes reach each other", host, partial(echo, to=other, padding=300_000))
    world.wait(ONE_WAY_SECONDS)
    if refusals := [line for line in world.trace[lines:] if "NODE_ID_IN_USE" in line]:
        world.fail("a restarted node keeps its id", refusals[0])


def outage(world: World) -> None:
    """Take some members down, and check what `casty status` reports."""
    require_service(world)
    health.become_healthy(world)
    world.healthy_since = math.inf
    down = world.rng.sample(world.members, world.rng.randint(1, world.plan.size // 2 + 1))
    world.take_down(down)
    world.wait(health.RECONNECT_SECONDS)
    health.require_status(world, down)
    world.bring_up()


# ------------------------------------------------------------------------------------------------ light clients


def cut_off(world: World) -> None:
    """Partition a light client from the leader, in one or both directions."""
    light = world.rng.choice(world.light_clients)
    leader = world.leader or world.members[0]
    links = [(light.address, leader.address), (leader.address, light.address)]
    _start_burst(world, [light])
    for link in (cut := world.rng.choice((links, links[:1], links[1:]))):
        world.network.cut(*link)
    world.wait(world.rng.choice((3.0, 4.0, 9.0)))
    for link in cut:
        world.network.heal(*link)
    world.wait(2.0)


def silent_leader(world: World) -> None:
    """Freeze the leader. A light client must find the new leader before its old connection times out."""
    require_service(world)
    health.become_healthy(world)
    world.healthy_since = math.inf
    if (leader := world.leader) is None or leader.process is None or world.plan.size == 1:
        return
    leader.process.pause(FROZEN_SECONDS)
    others = world.running(each for each in world.members if each is not leader)
    end = world.clock.now + FROZEN_SECONDS
    world.wait_until(
        "a leader is elected", lambda: any(node.started.is_leader for node in others), "the old one froze"
    )
    failure = world.try_on(world.light_clients[0], lambda node: order(node, MAIN, "look", SEARCH_SECONDS))
    if failure is not None:
        world.fail("a light client leaves a silent leader", failure)
    world.wait(max(0.0, end - world.clock.now))


EVENTS: dict[str, Callable[[World], None]] = {
    event.__name__.replace("_", " "): event
    for event in (
        *(clock, evict, slow_apply, slow_snapshot, wrong_actor, local_error, poison, deploy),
        *(failover, deaf_leader, fall_behind, remove, reshuffle, lost_disk, power_cuts, quiet, outage),
        *(cut_off, silent_leader, load.flood, load.full_disks, load.frozen_holder, overload, busy_actors),
        *(new_clusters.restore, new_clusters.recover, new_clusters.restart_all, new_clusters.foreign_cluster),
        *(
            bank_events.conflicts,
            bank_events.refused_batch,
            bank_events.upgrade,
            bank_events.lost_workers,
            hostile_clients.intruder,
        ),
        *room_events.EVENTS,
        *article_events.EVENTS,
        *archive_events.EVENTS,
        *archive_owners.EVENTS,
        *(paging.outgrow, paging.torn_snapshots, paging.bad_index, paging.bad_block),
        *(delivery_events.backlog, delivery_events.interruptions),
        *(delivery_events.new_limits, delivery_events.held_slots),
        *(
            hostile_actors.loops,
            hostile_actors.crashes,
            hostile_actors.unlucky_kills,
            hostile_actors.full_store,
        ),
    )
}
