"""What happens to a cluster besides the faults: the work of its operator, and their mistakes.

Faults may strike during an event, until it calls `require_service`. Each event leaves a cluster that can heal.
"""

from __future__ import annotations

import errno
import math
import re
import sqlite3
from collections.abc import Callable
from functools import partial

from casty import NotExecutedError
from casty.cli.admin.status import look
from casty.testing.sim.process import Host
from tests.simulation.apps import bank, health, mail, new_clusters
from tests.simulation.apps.application import FEATURES, LEASE_SECONDS, POISON, NewPut, Put
from tests.simulation.apps.health import require_service
from tests.simulation.apps.node import Node
from tests.simulation.apps.work import burst
from tests.simulation.apps.world import EPOCH, PATIENCE_SECONDS, World

YEAR_SECONDS = 365 * 86_400.0
FROZEN_SECONDS = 8.0
SEARCH_SECONDS = 3.5
"""A light client pings a silent leader, waits for the answer, and dials the other members within this time."""


def idle(world: World) -> None:
    """Only the faults happen."""
    world.wait(8.0)


def _start_burst(world: World, hosts: list[Host]) -> None:
    """Returns while one of these nodes has calls on their way."""
    for node in world.running([world.rng.choice(hosts)]):
        node.start_user(burst, "burst")
    world.wait(world.rng.uniform(0, 3 * world.plan.latency[1]))


def _leader_or_any(world: World) -> Host:
    return world.rng.choice((world.leader, None)) or world.rng.choice(world.members)


def _take_snapshots(world: World) -> None:
    for host in world.members:
        world.attempt(host, lambda node: node.started.create_snapshot())


# ------------------------------------------------------------------------------------------ clocks and sessions


def clock(world: World) -> None:
    """The wall clocks of one or all members jump, and are set right again."""
    world.forgets_until = math.inf
    is_calm = world.healthy_since < math.inf
    ahead = health.log_time(world) - world.clock.now - EPOCH if is_calm else math.inf
    hosts = world.rng.choice(([_leader_or_any(world)], [_leader_or_any(world)], world.members))
    _start_burst(world, world.hosts)
    jump = world.rng.choice((-1, 1, 1)) * world.rng.choice((30.0, 7200.0, YEAR_SECONDS))
    for host in hosts:
        host.wall_clock_offset += jump
    world.note(f"the clocks of {[world.name_of(host) for host in hosts]} jump by {jump:g} s")
    world.wait(3.0)
    if is_calm:
        health.require_time_passes(world)
        error = health.log_time(world) - world.clock.now - EPOCH
        if 2 * len(hosts) < world.plan.size and not -1.0 < error < ahead + 1.0:
            world.fail("the time of the log follows the majority", f"it is wrong by {error:.1f} s")
    for host in hosts:
        host.wall_clock_offset = EPOCH
    world.wait(2.0)


def evict(world: World) -> None:
    """All sessions end, as if a thousand other clients had come."""
    world.forgets_until = math.inf
    for _ in range(3):
        _start_burst(world, world.hosts)
        if world.leader is not None:
            world.attempt(world.leader, bank.end_sessions)
        world.wait(1.0)


# --------------------------------------------------------------------------------------- calls that could block


def slow_apply(world: World) -> None:
    """A batch keeps the state machines busy for longer than a lease lasts."""
    world.slow_until, world.apply_seconds = math.inf, 2 * LEASE_SECONDS / 40
    world.attempt(world.rng.choice(world.hosts), lambda node: node.execute("batch", [0] * 40, timeout=20.0))
    world.apply_seconds = 0.0


def slow_snapshot(world: World) -> None:
    world.slow_until, world.snapshot_seconds = math.inf, 2 * LEASE_SECONDS
    world.attempt(_leader_or_any(world), lambda node: node.started.create_snapshot())
    world.snapshot_seconds = 0.0
    world.wait(2 * LEASE_SECONDS)  # other members may have begun one, too


def wrong_machine(world: World) -> None:
    """A command for a state machine that does not exist is refused at once."""

    async def call(node: Node) -> None:
        began = world.clock.now
        try:
            await node.execute("mistake", [0], timeout=8.0, to="legder")
        except NotExecutedError:
            if (took := world.clock.now - began) > 1.0:
                node.require_unhealthy("refuses at once", f"a wrong command has taken {took:.1f} s", took)

    world.attempt(world.rng.choice(world.hosts), call)
    world.wait(1.0)


# ---------------------------------------------------------------------------------------------- errors in apply


def local_error(world: World) -> None:
    """`apply` fails on one member, for a reason that the others do not have."""
    errors = [OSError(errno.ENOSPC, "no space left"), MemoryError(), sqlite3.OperationalError("disk is full")]
    errors += [KeyError("a row is missing")] * 3 * world.plan.has_disk_machine
    for node in world.running([_leader_or_any(world)]):
        node.machines["ledger"].error = world.rng.choice(errors)
        _start_burst(world, world.hosts)
        require_service(world)


def poison(world: World) -> None:
    """A command stops all members. The operator skips the entry that their errors name."""
    require_service(world)
    world.failures.clear()

    async def call(node: Node) -> None:
        command = NewPut(POISON, 0) if "field" in node.features else Put(POISON, 0)
        await node.caller.execute(command, to="ledger", timeout=2.0)

    outcome = world.attempt(world.rng.choice(world.hosts), call)
    if not world.wait(5.0, lambda: world.failures):
        if outcome is None or outcome.startswith("ApplyError"):
            world.fail(
                "an error of the machine is no result", f"no member has stopped; the call has ended: {outcome}"
            )
        return  # no leader took it
    if (name := re.search(r"\d+:\d+:[0-9a-f]{8}", world.failures[0])) is None:
        world.fail("the error names the entry to skip", world.failures[0])
    world.skips.append(name[0])
    for host in world.members:
        world.restart(host)
    require_service(world)
    for host in world.members:
        world.insist("a member takes a snapshot", host, lambda node: node.started.create_snapshot())
    world.skips.clear()


def diverge(world: World) -> None:
    """A follower gets other results than the majority. It must stop serving, and the operator replaces it."""
    require_service(world)
    health.become_healthy(world)
    world.healthy_since = math.inf
    if not (followers := [host for host in world.members if host is not world.leader]):
        return
    host = world.rng.choice(followers)
    name, others = world.name_of(host), [each for each in world.hosts if each is not host]
    world.programs[host].machines["ledger"].diverges = True
    deadline = world.clock.now + PATIENCE_SECONDS
    while world.attempt(host, Node.probe) is None:
        world.wait(3.0)
        if world.clock.now > deadline:
            world.fail("a member that differs serves no reads", f"{name} still does")
    if (report := world.operate(look)) is None or name not in report.troubles:
        world.fail("the status is true", f"{name} differs; got {report and report.summary()}")
    world.attempt(others[0], lambda node: node.started.transfer_leadership(name, timeout=2.0))
    require_service(world, others)
    world.take_down([host])
    host.disk.replace()
    world.joiners.append(host)
    world.bring_up()
    world.wait(health.NOTICE_SECONDS)
    world.insist("a lost disk is replaced", others[0], lambda node: node.started.change_members([name]))


# ------------------------------------------------------------------------------------------------------ deploys


def deploy(world: World) -> None:
    """Gives a new version to one node after the other. If its feature stays unused, rolls it back."""
    old = world.features[world.members[0]]
    feature = world.rng.choice([each for each in FEATURES if each not in old] or FEATURES)
    if feature in old:
        return
    if is_used := world.rng.random() < 0.5:
        world.used_features.add(feature)
        # A leader appends anything if it has not heard of an old member since its own start (spec REQUEST-6).
        world.may_lack_types = world.faults is not None
    world.roll_out(old | {feature}, world.hosts)
    world.may_lack_types = False
    require_service(world)
    if not is_used:
        _take_snapshots(world)
        require_service(world)  # so that the log has commands of the new version, too
        world.roll_out(old, world.hosts)
    elif feature == "machine" and world.plan.size > 1:
        _roll_back_by_mistake(world, old)


def _roll_back_by_mistake(world: World, old: frozenset[str]) -> None:
    """One member loses a state machine that is in use, and is then asked to lead. The others must serve."""
    host, new = world.rng.choice(world.members), old | {"machine"}
    world.insist(
        "a healed cluster serves", host, lambda node: node.execute("audit", [0], timeout=2.0, to="audit")
    )
    world.roll_out(old, [host])
    others = [each for each in world.hosts if each is not host]
    world.attempt(others[0], lambda node: node.started.transfer_leadership(world.name_of(host), timeout=2.0))
    require_service(world, others)
    world.roll_out(new, [host])


# ---------------------------------------------------------------------------------------- members that are away


def failover(world: World) -> None:
    """The leader commits commands, and dies before its answers arrive."""
    leader, client = world.leader, world.rng.choice(world.clients)
    if leader is not None:
        world.network.cut(leader.address, client.address)
        _start_burst(world, [client])
        world.wait(0.3)
        if leader.process is not None:
            world.kill(leader, power=True)
        world.network.heal(leader.address, client.address)
    world.wait(3.0)


def fall_behind(world: World) -> None:
    """A follower is heard, but hears nothing. What it has missed comes in a snapshot."""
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
    for end in [end for end in late.interface.ends if hasattr(end, "peer")]:
        end.reset()
        end.peer.reset()
    for host in others:
        world.network.heal(host.address, late.address)


def remove(world: World) -> None:
    """Removes a member that keeps running, preferably that with the singleton, and adds it again."""
    if world.plan.size == 1:
        return
    host = world.singleton_work[0].host if world.singleton_work else world.rng.choice(world.members)
    others, names = [each for each in world.members if each is not host], [world.name_of(host)]
    world.attempt(others[0], lambda node: node.started.change_members(remove=names, timeout=3.0))
    world.end_faults()
    guarantee = "a healed cluster changes its members"
    world.insist(guarantee, others[0], lambda node: node.started.change_members(remove=names, timeout=3.0))
    health.require_singleton(world, others)
    world.insist(guarantee, others[0], lambda node: node.started.change_members(add=names, timeout=3.0))


def outage(world: World) -> None:
    """Some members are down, and the operator asks for the status."""
    require_service(world)
    health.become_healthy(world)
    world.healthy_since = math.inf
    down = world.rng.sample(world.members, world.rng.randint(1, world.plan.size // 2 + 1))
    world.take_down(down)
    world.wait(health.NOTICE_SECONDS)
    health.require_status(world, down)
    world.bring_up()


# ------------------------------------------------------------------------------------------------ light clients


def cut_off(world: World) -> None:
    """A light client and the leader lose each other, in one direction or both. All others notice nothing."""
    light, leader = world.rng.choice(world.lights), world.leader or world.members[0]
    ways = [(light.address, leader.address), (leader.address, light.address)]
    for node in world.running([light]) if "mail" in world.plan.work else ():
        node.start_user(partial(mail.write_some, pause=0.2, count=40), "letters")
    _start_burst(world, [light])
    for way in (cut := world.rng.choice((ways, ways[:1], ways[1:]))):
        world.network.cut(*way)
    world.wait(world.rng.choice((3.0, 4.0, 9.0)))
    for way in cut:
        world.network.heal(*way)
    world.wait(2.0)


def silent_leader(world: World) -> None:
    """The leader freezes. The light clients must find its successor before they give up its connection."""
    require_service(world)
    health.become_healthy(world)
    world.healthy_since = math.inf
    if (leader := world.leader) is None or leader.process is None or world.plan.size == 1:
        return
    leader.process.pause(FROZEN_SECONDS)
    others, end = (
        world.running(each for each in world.members if each is not leader),
        world.clock.now + FROZEN_SECONDS,
    )
    world.until(
        "a leader is elected", lambda: any(node.started.is_leader for node in others), "the old one froze"
    )
    failure = world.attempt(world.lights[0], lambda node: node.execute("search", [0], timeout=SEARCH_SECONDS))
    if failure is not None:
        world.fail("a light client leaves a silent leader", failure)
    world.wait(max(0.0, end - world.clock.now))


EVENTS: dict[str, Callable[[World], None]] = {
    event.__name__.replace("_", " "): event
    for event in (
        *(idle, clock, evict, slow_apply, slow_snapshot, wrong_machine, local_error, poison, diverge, deploy),
        *(failover, fall_behind, remove, outage, cut_off, silent_leader),
        *(new_clusters.restore, new_clusters.recover, new_clusters.restart_all, new_clusters.stranger),
        *(bank.conflicts, bank.rush, bank.upgrade),
    )
}
