"""An event in which a client attacks the leader (ACTOR-87, ACTOR-88). It runs without faults.

The client runs on its own machine, writes raw frames to the leader and never reads. The leader's limits are
lowered so that little data is needed to reach them. Roles are not exercised, because the simulation has no TLS.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from unittest.mock import patch

from casty import Actor, Client, Context, DistributedActorSystem
from casty.base import _protocol as p
from casty.network import admission
from casty.replicated.protocol.requests import OBSERVE, OPEN, QUERY
from casty.serialization.packing import extension, pack
from casty.testing.sim.process import Process
from casty.wire.frames import encode_frame
from tests.network.inside import mesh_of, node_of
from tests.replicated.inside import engine_of
from tests.simulation.apps import health, load
from tests.simulation.apps.crowd import Count, Report
from tests.simulation.apps.hostile import FORGED, Peek
from tests.simulation.apps.node import PORT, Node
from tests.simulation.apps.plan import SESSIONS_MAX
from tests.simulation.apps.world import World
from tests.support.peers import Peer, frame

CONNECTIONS = 20
POOL_BYTES = 500_000
BUFFER_BYTES = 2 << 20
LARGE_BYTES = 300_000
"""A size at which twelve frames or replies exceed `BUFFER_BYTES`."""


class Intruder:
    """A hostile client. Each attack provokes a refusal, and then continues or holds on to its resources."""

    def __init__(self, leader: Node) -> None:
        self._address = leader.host.address
        self._encode = engine_of(leader.started).executor._environment.replies.encode
        self._peers: list[Peer] = []

    def close(self) -> None:
        for peer in self._peers:
            peer.close()

    async def _dial(self, *frames: bytes, greets: bool = True) -> None:
        reader, writer = await asyncio.open_connection(self._address, PORT)
        name = f"intruder-{len(self._peers)}"
        self._peers.append(peer := Peer(reader, writer, name, name.encode().ljust(16), "casty"))
        peer.stop_reading()
        if greets:
            peer.send(peer.hello(light=True, requests=5, store_id=peer.boot_id), *frames)

    async def _keep_dialling(self, at_once: int, *, greets: bool) -> None:
        for _ in range(at_once // 10):
            await asyncio.gather(*(self._dial(greets=greets) for _ in range(10)))
        while True:
            await asyncio.gather(self._dial(greets=greets), asyncio.sleep(0.02))

    async def idle_sockets(self) -> None:
        await self._keep_dialling(2 * p.PENDING_HELLOS_MAX, greets=False)

    async def connections(self) -> None:
        await self._keep_dialling(2 * CONNECTIONS, greets=True)

    async def sessions(self) -> None:
        await self._dial(_requests(OPEN, SESSIONS_MAX + 20))

    async def observers(self) -> None:
        """Fill the observer pool with observers that stay registered, waiting for a change."""
        await self._fill_pool(OBSERVE, "crowd/none", self._encode(Count()), None, b"")

    async def requests(self) -> None:
        """Fill the request pool with queries, which queue up behind large replies that are never read."""
        await self._fill_pool(QUERY, "crowd", self._encode(Report(0, LARGE_BYTES)), None)

    async def _fill_pool(self, kind: str, *fields: object) -> None:
        """Exhaust a pool with ever smaller frames of requests, and then send more on a second connection.

        The leader may stop reading the first connection, so the second is the one that gets the refusal.
        """
        await self._dial(*(_requests(kind, times, *fields) for times in [1450] + [10] * 12 + [1] * 10))
        await asyncio.sleep(0.1)
        await self._dial(_requests(kind, 1450, *fields))

    async def unread_replies(self) -> None:
        for _ in range(12):
            await self._dial(_requests(QUERY, 3, "crowd", self._encode(Report(0, LARGE_BYTES)), None))

    async def incomplete_frames(self) -> None:
        for _ in range(12):
            await self._dial(frame(p.ACTOR_MSG, "hostile", bytes(LARGE_BYTES))[:-1])

    async def huge_values(self) -> None:
        """Send an oversized frame, a deeply nested value, and a value that is too expensive to decode."""
        await self._dial(encode_frame(p.ACTOR_MSG, "hostile", bytes(p.FRAME_BYTES_MAX))[:LARGE_BYTES])
        await self._dial(encode_frame(p.ACTOR_MSG, "hostile", b"\x91" * 50_000 + b"\x90"))
        await self._dial(_ask("hostile", extension(p.EXT_BIGINT, b"\x01" * 9000)))

    async def bad_names(self) -> None:
        """Try to forge a log line, first through an exception's text and then through actor names."""
        name = f"hostile/{FORGED}"
        await self._dial(
            _ask("hostile", ["raise", FORGED]),
            _ask(name, ["refused"]),
            _requests(QUERY, 1, name, self._encode(Peek("refused")), None),
        )


def _ask(name: str, message: object) -> bytes:
    return frame(p.ASK_REQ, name, {"id": 1, "message": message})


def _requests(kind: str, times: int, *fields: object) -> bytes:
    items = [[number, *fields] for number in range(times)]
    return frame(p.REQUESTS, "", {"requests": pack([kind, b"", 0, items])})


ATTACKS: dict[Callable[[Intruder], Awaitable[None]], str] = {
    Intruder.idle_sockets: "handshakes",
    Intruder.connections: "connections",
    Intruder.sessions: "sessions",
    Intruder.observers: "observers",
    Intruder.requests: "overloaded",
    Intruder.unread_replies: "buffers",
    Intruder.incomplete_frames: "buffers",
    Intruder.huge_values: "decoding",
    Intruder.bad_names: "name",
}
"""The refusal reason that each attack must provoke."""


@contextlib.contextmanager
def _small_limits(leader: Node) -> Generator[None]:
    requests, observers = mesh_of(leader.started).admission._pools
    with (
        patch.multiple(admission, CONNECTIONS_MAX=CONNECTIONS, BUFFER_BYTES=BUFFER_BYTES),
        patch.object(requests, "limit", POOL_BYTES),
        patch.object(observers, "limit", POOL_BYTES),
    ):
        yield


def intruder(world: World) -> None:
    """Run three random attacks on the leader in turn, and then try to impersonate the singleton."""
    for act in world.rng.sample(list(ATTACKS), 3):
        world.wait_until("a healthy cluster has a leader", lambda: world.leader, "no member leads")
        [leader] = world.running([world.leader or world.members[0]])
        with _small_limits(leader):
            try:
                _run_attack(world, leader, act)
            finally:
                world.intruder.leave()
        world.wait(0.5)
    if "singleton" in world.plan.work:
        _impersonate(world)


def _run_attack(world: World, leader: Node, act: Callable[[Intruder], Awaitable[None]]) -> None:
    """Require that the leader refuses an attack, keeps its other clients, and admits a new one."""
    what = act.__name__.replace("_", " ")
    reason = ATTACKS[act]
    world.note(f"the intruder attacks: {what}")
    world.counts[f"intruder: {what}"] += 1
    hostile = Intruder(leader)
    refused = node_of(leader.started).refused
    refusals = refused[reason]
    ends = list(leader.host.interface.ends)
    ends = [end for end in ends if end.there.host in {host.address for host in world.clients}]
    sessions = _sessions(leader)

    async def main(process: Process) -> None:
        process.at_end.callback(hostile.close)
        await act(hostile)
        await asyncio.Event().wait()

    async def come_in(client: Client) -> None:
        await client.ref(load.new_name(world)).ask(["add"], timeout=5 * load.step_seconds(world))

    world.intruder.start(main)
    world.wait_until("a node refuses a hostile client", lambda: refused[reason] > refusals, what)
    world.wait(8 * world.plan.latency[1])  # until the rest of the attack has arrived
    load.require_progress(world, what)
    load.run_client(world, f"a new client is admitted despite {what}", come_in)
    if lost := [end.there for end in ends if end.is_closed] + sorted(sessions - _sessions(leader)):
        world.fail("other clients keep their connections and sessions", f"the attack '{what}' closed {lost}")
    held = sum(end.there.host == world.intruder.address for end in leader.host.interface.ends)
    if held > p.PENDING_HELLOS_MAX + CONNECTIONS:
        world.fail(
            "a process uses bounded resources", f"{leader.name} has {held} connections from the attack '{what}'"
        )


def _sessions(leader: Node) -> set[bytes]:
    """Return the ids of the open sessions that do not belong to the intruder."""
    sessions = engine_of(leader.started).pipeline.sessions._open.values()
    return {each.id for each in sessions if each.identity != leader.world.intruder.address}


class Impostor(Actor[str]):
    def __init__(self, world: World) -> None:
        self._world = world

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        self._world.violate("only the singleton gets its messages", f"a client got {msg!r}")


def _impersonate(world: World) -> None:
    """Spawn an actor with the singleton's name on a non-member with the lowest id. It must get no messages."""

    async def main(process: Process) -> None:
        address = world.intruder.address
        async with DistributedActorSystem(address, PORT, world.seeds, node_id="a", member=False) as system:
            await system.spawn(partial(Impostor, world), name="scheduler")
            await asyncio.Event().wait()

    async def send(node: Node) -> None:
        assert node.singleton is not None, "every member registers the singleton"
        await node.singleton.send(f"a message of {node.name}")

    world.intruder.start(main)
    try:
        world.wait(0.5)
        for host in world.members:
            world.try_on(host, send)
        health.require_singleton(world, world.members)
    finally:
        world.intruder.leave()
