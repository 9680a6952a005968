"""Scenarios that move rooms, the simulation's distributed actors, between hosts, and check progress."""

import contextlib
import math
from collections.abc import Generator
from functools import partial

from casty.testing.sim.process import Host
from tests.simulation.apps import health, room_clients
from tests.simulation.apps.node import Node
from tests.simulation.apps.rooms import FLAKY, HOOK_SECONDS, STOP_TIMEOUT
from tests.simulation.apps.world import LIVENESS_SECONDS, World

SERVES = "a healed cluster runs its rooms"
START_SECONDS = max(HOOK_SECONDS) + 0.7
"""The time allowed to assign a room to a new host, to route a call to it, and to run `on_start`."""
SIGNAL_SPREAD_SECONDS = 1.5
"""How much later than the first node the last one is told to stop, when a whole deployment stops."""


def require_service(world: World) -> None:
    """Require that every node gets a reply from every `Room` actor, and that no earlier call has vanished.

    Each earlier call must have been handled or reported as failed, unless its caller gave up or a crash lost
    it.
    """
    count = len(world.rooms.calls)
    for host in world.nodes:
        world.retry_on(SERVES, host, room_clients.ask_all)
    world.retry_on(
        "a room whose start failed starts again", world.nodes[-1], partial(room_clients.ask, key=FLAKY)
    )
    deadline = world.clock.now + LIVENESS_SECONDS
    while vanished := world.rooms.without_outcome(count):
        if world.clock.now > deadline:
            world.fail("a message is handled or reported", f"{vanished[0]} and {len(vanished) - 1} more")
        world.wait(0.25)


def _wait_until_healthy(world: World) -> None:
    """Wait until the cluster is healthy and all rooms answer, before the caller disturbs it."""
    health.require_service(world)
    health.become_healthy(world)
    require_service(world)
    world.healthy_since = math.inf


@contextlib.contextmanager
def _only_graceful(world: World) -> Generator[None]:
    """Wait for a healthy cluster, and require that no call to a `Room` actor fails unexpectedly in the block.

    Each room that stops must save its state, and all rooms must answer afterwards.
    """
    _wait_until_healthy(world)
    world.rooms.graceful_since = world.clock.now
    yield
    require_service(world)
    world.rooms.graceful_since = math.inf


def _start_stream(world: World, host: Host, seconds: float) -> None:
    """Make a node call the rooms continuously for `seconds`, in the background."""
    for node in world.running([host]):
        node.start_user(partial(room_clients.stream, seconds=seconds), f"stream {world.clock.now}")


def _restartable(world: World) -> list[Host]:
    """Return the machines whose restart costs the cluster neither its quorum nor its data."""
    return world.nodes if world.plan.has_disks and world.plan.size > 1 else world.clients


def _restart(world: World, host: Host) -> None:
    """Restart a node gracefully, and wait until it has rejoined the cluster."""
    world.restart(host)
    world.retry_on("a restarted node serves", host, Node.probe)


def _add_host(world: World, host: Host) -> None:
    """Make a machine host rooms from now on, without a restart."""
    if host not in world.rooms.hosts:
        world.rooms.hosts.append(host)

    async def distribute(node: Node) -> None:
        if not node.hosts_rooms:
            room_clients.distribute(node, node.started)

    world.retry_on("a node begins to host rooms", host, distribute)


def _running_room(world: World, hosts: list[Host]) -> tuple[str, Host]:
    """Start a room actor with an unused key on one of `hosts`. Return its key and its machine."""
    if not set(hosts) & set(world.rooms.hosts):
        _add_host(world, hosts[0])
    deadline = world.clock.now + LIVENESS_SECONDS
    while True:
        key = f"spare-{len(world.rooms.calls)}"
        world.retry_on(SERVES, world.nodes[-1], partial(room_clients.ask, key=key))
        instance = world.rooms.running(key)
        if instance is not None and instance.node.host in hosts:
            return key, instance.node.host
        if world.clock.now > deadline:
            world.fail("every host gets some rooms", f"none runs on {[world.name_of(host) for host in hosts]}")
        world.wait(0.1)


def _other_client(world: World, host: Host) -> Host:
    """Return a random non-member machine other than `host`."""
    return world.rng.choice([each for each in world.clients if each is not host])


# ----------------------------------------------------------------------------------------------- graceful moves


def graceful_moves(world: World) -> None:
    """Add, remove and restart hosts of `Room` actors gracefully. No call may fail (ACTOR-112, ACTOR-113)."""
    hosts = world.rooms.hosts
    with _only_graceful(world):
        for host in world.rng.choices(_restartable(world), k=3):
            _start_stream(world, world.rng.choice(world.nodes), 1.5)
            world.wait(0.2)
            if host not in hosts:
                _add_host(world, host)
                _running_room(world, [host])
            else:
                if len(hosts) > 2 and world.rng.random() < 0.5:
                    hosts.remove(host)
                _restart(world, host)
            world.wait(1.0)


def long_backlog(world: World) -> None:
    """Check that no send is lost when a room's host restarts with a long backlog (ACTOR-112).

    The backlog takes longer than the room's `stop_timeout`, and another host is added just before.
    """
    with _only_graceful(world):
        key, host = _running_room(world, world.clients)
        caller = _other_client(world, host)
        world.retry_on(SERVES, caller, partial(room_clients.queue_backlog, key=key, seconds=STOP_TIMEOUT + 1.5))
        _add_host(world, caller)
        world.wait(0.3)
        _restart(world, host)


def full_stop(world: World) -> None:
    """Stop all nodes gracefully, almost at once, and then start them again.

    Every room must first handle its queued messages and save its state (ACTOR-112).
    """
    _wait_until_healthy(world)
    rooms = world.rooms
    key, _ = _running_room(world, world.nodes)
    first_queued = len(rooms.calls)
    backlog = partial(room_clients.queue_backlog, key=key, seconds=world.rng.choice((0.5, 3.0)))
    world.retry_on(SERVES, world.rng.choice(world.nodes), backlog)
    queued = [call for call in rooms.calls[first_queued:] if call.key == key]
    _start_stream(world, world.rng.choice(world.nodes), SIGNAL_SPREAD_SECONDS)
    world.wait(0.2)
    rooms.is_stopping_all = True
    world.kept_down += world.nodes
    groups = _draw_stop_order(world)
    for group in groups:
        world.note(f"stopping {[world.name_of(each) for each in group]}")
        for node in world.running(group):
            node.leave()
        world.wait(world.rng.uniform(0, SIGNAL_SPREAD_SECONDS / len(groups)))
    world.wait_until("a shutdown finishes", lambda: not world.running(world.nodes), "in a full stop")
    for host in world.nodes:
        if running := rooms.running_on(host):
            world.fail("graceful operations lose no save", f"{running[0]} never stopped")
    if lost := [call for call in queued if call.handler is None]:
        world.fail("graceful operations lose no send", f"{lost[0]}: {lost[0].failure}")
    rooms.is_stopping_all = False
    world.loses_sessions_until = math.inf
    world.bring_up()


def _draw_stop_order(world: World) -> list[list[Host]]:
    """Return all nodes in a random order of shutdown, as groups that are told to stop at the same instant."""
    shuffled = world.rng.sample(world.nodes, len(world.nodes))
    leader_first = sorted(shuffled, key=lambda host: host is not world.leader)
    orders = (
        [shuffled],
        [world.members, world.clients],
        [world.clients, world.members],
        [[host] for host in shuffled],
        [[host] for host in leader_first],
    )
    return world.rng.choice(orders)


def changing_hosts(world: World) -> None:
    """Make two random restarts, each of which switches whether the node hosts `Room` actors.

    A node keeps hosting if fewer than two hosts would remain.
    """
    for _ in range(2):
        host = world.rng.choice(_restartable(world))
        _start_stream(world, world.rng.choice(world.nodes), 1.5)
        if host not in world.rooms.hosts:
            world.rooms.hosts.append(host)
        elif len(world.rooms.hosts) > 2:
            world.rooms.hosts.remove(host)
        world.restart(host)
        world.wait(world.rng.uniform(1, 4))


def late_refusals(world: World) -> None:
    """Check that calls stay in order when a `Room` actor moves away from a slow host (ACTOR-111).

    The host shuts down while its link with a caller is cut, so the caller learns the room's new host before it
    hears that the old one refused its earlier calls. Its later calls must not overtake those.
    """
    _wait_until_healthy(world)
    _, host = _running_room(world, world.clients)
    caller = _other_client(world, host)
    link = world.rng.choice(((host.address, caller.address), (caller.address, host.address)))
    _start_stream(world, caller, 1.5)
    world.wait(0.3)
    world.network.cut(*link)
    world.programs[host].leave()
    world.wait(world.rng.uniform(0.5, 0.9))
    world.network.heal(*link)
    world.wait(1.0)


def stuck_room(world: World) -> None:
    """Shut down the host of a room that is stuck in a message handler (ACTOR-112).

    The room's next instance must handle the `send` and answer the `ask` that wait in its mailbox.
    """
    _wait_until_healthy(world)
    key, host = _running_room(world, world.clients)
    caller = world.programs[_other_client(world, host)]
    first = len(world.rooms.calls)
    caller.start_task(room_clients.send(caller, key, seconds=3600.0))
    caller.start_task(room_clients.send(caller, key))
    behind = caller.start_task(room_clients.ask(caller, key))
    world.wait(0.5)
    world.programs[host].leave()
    seconds = STOP_TIMEOUT + max(HOOK_SECONDS) + START_SECONDS
    if not world.wait(seconds, behind.done) or behind.exception():
        world.fail("the asks behind a stuck handler move", f"the ask to {key} is {behind}")
    if lost := [call for call in world.rooms.calls[first:] if call.key == key and call.handler is None]:
        world.fail("the sends behind a stuck handler move", f"{lost[0]}: {lost[0].failure}")


# ----------------------------------------------------------------------------------------------------- failures


def host_crash(world: World) -> None:
    """Kill a host of `Room` actors, and require that later calls succeed after the failover (ACTOR-114).

    A room of that host that nobody calls must not be restarted.
    """
    _wait_until_healthy(world)
    followers = [host for host in _restartable(world) if host is not world.leader]
    idle, host = _running_room(world, followers)
    caller = _other_client(world, host)
    _start_stream(world, caller, 0.5)
    world.wait(0.3)
    returns = host in world.members and world.rng.random() < 0.5
    if not returns:
        world.kept_down.append(host)
    world.kill(host, power=False)
    world.wait(2 * world.plan.latency[1])  # until the caller has seen its connection close
    # A member that returns with its data directory takes its own lease over, and need not wait for it.
    timeout = START_SECONDS + (1.0 if returns else 1.25 * world.plan.room_lease_seconds)
    if (failure := world.try_on(caller, partial(room_clients.ask_all, timeout=timeout))) is not None:
        world.fail("calls wait for the failover after a crash", failure)
    world.bring_up()
    world.wait(1.0)
    if len(world.rooms.instances[idle]) > 1:
        world.fail("only a call or a watch starts a room", str(world.rooms.instances[idle][-1]))


def stranded_host(world: World) -> None:
    """Cut a host off from the members, and require that it stops its `Room` actors in time (ACTOR-115).

    They must stop before the lease that lets the host run them expires, and stay stopped until the partition
    heals, although callers still reach the host.
    """
    _wait_until_healthy(world)
    _, host = _running_room(world, world.nodes if world.plan.size > 1 else world.clients)
    duration = world.plan.room_lease_seconds
    others = [each.address for each in world.members if each is not host]
    links = [link for other in others for link in ((host.address, other), (other, host.address))]
    _start_stream(world, _other_client(world, host), 1.0)
    for link in links:
        world.network.cut(*link)
    world.wait(0.75 * duration + max(HOOK_SECONDS) + 0.01)
    for _ in range(4):
        if running := world.rooms.running_on(host):
            world.fail("a host without a quorum runs no rooms", str(running[0]))
        world.wait(duration / 4)
    for link in links:
        world.network.heal(*link)


def frozen_host(world: World) -> None:
    """Freeze a host of `Room` actors under traffic for 0.7, 1 or 2 lease durations, then call them again."""
    for node in world.running([world.rng.choice(world.rooms.hosts)]):
        seconds = world.rng.choice((0.7, 1.0, 2.0)) * world.plan.room_lease_seconds
        _start_stream(world, _other_client(world, node.host), 1.0)
        world.wait(0.5)
        node.process.pause(seconds)
        world.wait(seconds)
        _start_stream(world, world.rng.choice(world.nodes), 0.5)
    world.wait(1.0)


def watched_room(world: World) -> None:
    """Require that `terminated()` starts a `Room` actor, and returns when it stops or moves (ACTOR-116)."""
    with _only_graceful(world):
        key = f"watched-{len(world.rooms.calls)}"
        for is_moved in (False, True):
            watchers = world.running(world.nodes)
            watches = {node: node.start_task(room_clients.watch(node, key)) for node in watchers}
            world.wait(START_SECONDS)
            instance = world.rooms.running(key)
            if instance is None:
                world.fail("a watch starts a room", key)
            if is_moved and instance.node.host in _restartable(world):
                _restart(world, instance.node.host)
            else:
                world.retry_on(SERVES, world.nodes[-1], partial(room_clients.ask, key=key, act="stop"))
            world.wait(START_SECONDS)
            if waiting := [node.name for node, watch in watches.items() if not watch.done()]:
                world.fail("a watch fires when the instance ends", f"{waiting} still watch {instance}")


EVENTS = (
    graceful_moves,
    long_backlog,
    full_stop,
    changing_hosts,
    late_refusals,
    stuck_room,
    host_crash,
    stranded_host,
    frozen_host,
    watched_room,
)
