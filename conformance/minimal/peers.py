"""Peer connections, handshakes and discovery (spec/cluster.md)."""

import asyncio
import random
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Any, Final

from disk import BOOTS_MAX, Disk, unknown
from values import NODE_ID, Map, Refused, check_payload, decode
from wire import NUMBERS, SCALARS, Link, Server, Struct, parse

VERSION: Final = 2
HELLO_MAX: Final = 4096
HELLO_SECONDS: Final = 5.0
PEERS_MAX: Final = 1024
PING_IDLE_SECONDS: Final = 1.0
PING_DEAD_SECONDS: Final = 5.0
DISCOVERED_SECONDS: Final = 3.0
STALE: Final = Refused("HELLO-11", "your data directory is stale: restore the latest copy", "STALE_DATA")


def parse_address(address: str) -> tuple[str, int] | None:
    """Returns host and port, or None if the address is invalid (HELLO-5)."""
    found = re.fullmatch(r"(?:\[([^\s\[\]]+)\]|([^\s\[\]:]+)):([0-9]{1,5})", address)
    if not found or not address.isprintable():
        return None
    host, port = found[1] or found[2], int(found[3])
    return (host, port) if len(host.encode()) <= 253 and 1 <= port <= 65535 else None


def format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def log(text: str, error: Struct) -> None:
    """Shows an ERROR of a peer, shortened and escaped (ERROR-1)."""
    print(text, ascii(error.code[:40]), ascii(error.text[:200]), file=sys.stderr, flush=True)


@dataclass
class Place:
    """An address at which there may be a node."""

    node_id: str = ""  # that node, as far as it is known
    pause: float = 0.1  # after the next attempt to connect
    due: float = 0.0
    attempt: asyncio.Task[None] | None = None  # the latest; it lasts as long as its connection


class Peers:
    """The connections. Requests leave on those that this node dialled, and answers return there (PEER-6)."""

    members: Callable[[], Struct]  # returns the configuration in force

    def __init__(self, settings: dict[str, str], disk: Disk, handle: Callable[..., None]) -> None:
        """`handle` is called with the connection, number, name and payload of each frame after the hellos."""
        self.settings, self.disk, self.me, self.handle = settings, disk, disk.server, handle
        self.size = int(settings["n"])
        self.links: list[Link] = []  # the connections with accepted hellos
        self.dialled: dict[str, Link] = {}  # those that this node dialled, by node id
        self.lost: list[Link] = []  # those that ended less than three seconds ago
        self.places: dict[str, Place] = {}  # by address
        self.announced = (0, 0.0)  # the last revision that all were told, and when
        self.free_dials = asyncio.Semaphore(64)

    async def listen(self) -> str:
        """Returns the address at which other nodes can connect from now on."""
        server = await asyncio.start_server(self.accept, self.settings["host"], int(self.settings["port"]))
        bound = format_address(*server.sockets[0].getsockname()[:2])
        self.address = self.settings["advertise"] or bound
        self.places |= {seed: Place() for seed in self.settings["seeds"].split(",") if parse_address(seed)}
        self.places |= {own: Place(self.me.node_id) for own in (self.address, bound)}
        return bound

    def tick(self) -> None:
        """Closes dead connections (PEER-9), and dials the nodes that are not connected (PEER-2)."""
        now = monotonic()
        for link in self.links.copy():
            if now - link.heard > PING_DEAD_SECONDS:
                self.drop(link)
            elif now - max(link.heard, link.pinged) > PING_IDLE_SECONDS:
                link.pinged = now
                link.send("PING", id=0, pong=False)
        if self.disk.revision > self.announced[0] and now - self.announced[1] > 0.5:  # PEER-11
            self.announced = (self.disk.revision, now)
            self.announce(revision=self.disk.revision)
        for address, place in self.places.items():
            is_idle = place.attempt is None or place.attempt.done()
            if is_idle and place.due <= now and place.node_id not in (self.me.node_id, *self.dialled):
                place.attempt = asyncio.create_task(self.dial(address, place))

    # Connections

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        link = Link(self.me, reader, writer)
        if not await self.meet(link):
            return link.close()
        for other in [other for other in self.links if other not in self.dialled.values()]:
            if (other.hello.boot_id, other.hello.lane) == (link.hello.boot_id, link.hello.lane):
                self.drop(other)  # PEER-7
        self.say_hello(link, link.hello.lane)
        return await self.serve(link)

    async def dial(self, address: str, place: Place) -> None:
        """Connects to a node, and returns when the connection has ended."""
        try:
            async with self.free_dials, asyncio.timeout(HELLO_SECONDS):
                host, port = parse_address(address) or ("", 0)
                link = Link(self.me, *await asyncio.open_connection(host, port, happy_eyeballs_delay=0.25))
            self.say_hello(link, "all")
            if await self.meet(link, place) and link.server.node_id not in self.dialled:
                place.node_id, place.pause = link.server.node_id, 0.1
                self.dialled[place.node_id] = link
                await self.serve(link)
            link.close()
        except (OSError, UnicodeError):
            pass  # no node answers
        place.due = monotonic() + place.pause * random.uniform(0.5, 1)
        place.pause = min(2 * place.pause, 10)

    async def serve(self, link: Link) -> None:
        """Handles the frames of a connection until it ends."""
        self.links.append(link)
        host, port = parse_address(link.hello.address) or ("", 0)
        if host in ("0.0.0.0", "::"):  # PEER-4
            host = link.writer.get_extra_info("peername")[0]
        link.address = format_address(host, port)
        if link.address in self.places or len(self.places) < PEERS_MAX:
            place = self.places.setdefault(link.address, Place())
            place.node_id, place.pause, place.due = link.server.node_id, 0.1, 0
        known = {other.server.node_id: other.address for other in self.links}  # PEER-1
        link.send("PEER_LIST", peers=[*known.items()], cluster_id=self.members().cluster_id)  # PEER-20
        try:
            while True:
                self.handle(link, *await link.read())
                await asyncio.sleep(0)  # other connections get their turn
        except Refused as error:
            link.refuse(error)
        except (OSError, EOFError):
            pass
        finally:
            self.drop(link)

    def drop(self, link: Link) -> None:
        if link in self.links:
            self.links.remove(link)
            self.lost.append(link)
            asyncio.get_running_loop().call_later(DISCOVERED_SECONDS, self.lost.remove, link)
        if self.dialled.get(link.server.node_id) is link:
            del self.dialled[link.server.node_id]
        link.close()

    def route(self, server: Server) -> Link | None:
        """Returns the connection for requests to a server, if there is one."""
        link = self.dialled.get(server.node_id)
        return link if link and link.server == server else None

    # Discovery

    def discovered(self) -> list[Server]:
        """Returns the list that is to form a cluster, or an empty one if it is not complete (FORM-4)."""
        links = [link for link in self.links + self.lost if link.is_member]
        found = {self.me, *(link.server for link in links)}
        is_complete = len(found) == len({server.node_id for server in found}) == self.size
        return sorted(found) if is_complete and not any(link.cluster_id for link in links) else []

    def announce(self, **fields: Any) -> None:
        """Tells all connected nodes what is new about this one."""
        for link in self.links:
            link.send("PEER_LIST", peers=[], **fields)

    def on_peers(self, link: Link, message: Struct) -> None:
        connected = {self.me.node_id, *(other.server.node_id for other in self.links)}
        for node_id, address in message.peers:
            is_valid = NODE_ID.fullmatch(node_id) and parse_address(address)
            if is_valid and node_id not in connected and len(self.places) < PEERS_MAX // 2:  # PEER-5
                self.places.setdefault(address, Place(node_id))
        for other in self.links:
            if message.cluster_id and other.server == link.server:
                other.cluster_id = message.cluster_id
        directory = self.disk.directories.get(link.server)
        if directory and directory.boot_id == link.hello.boot_id:
            directory.revision = max(directory.revision, message.revision or 0)

    # Hellos

    def say_hello(self, link: Link, lane: str) -> None:
        cluster = {"cluster": self.settings["cluster"], "cluster_id": self.members().cluster_id}
        node = {"store_id": self.me.store_id, "boot_id": self.disk.boot_id, "address": self.address}
        disk = {"revision": self.disk.revision, "boots": self.disk.boots[:BOOTS_MAX]} if self.disk.path else {}
        link.send("hello", version=VERSION, lane=lane, expected_size=self.size, **cluster, **node, **disk)

    async def meet(self, link: Link, place: Place | None = None) -> bool:
        """Returns whether the first frame is a valid hello. `place` is the one that this node dialled."""
        try:
            async with asyncio.timeout(HELLO_SECONDS):
                number, name, payload = await link.read(HELLO_MAX)
                if number == NUMBERS["ERROR"]:
                    error = parse("ERROR", decode(payload))
                    log("Rejected by a peer:", error)
                    if place and error.code == "SELF_CONNECTION":
                        place.node_id = self.me.node_id  # PEER-3
                    return False
                if number != NUMBERS["PEER_LIST"]:
                    raise Refused("HELLO-1", f"a frame of type {number} before the hello", "HELLO_EXPECTED")
                self.check_hello(link, name, decode(payload))
                await self.check_id_conflict(link)
                return True
        except Refused as error:
            link.refuse(error)
        except TimeoutError:
            link.refuse(Refused("HELLO-3", f"no hello within {HELLO_SECONDS} seconds", "HELLO_TIMEOUT"))
        except (OSError, EOFError):
            pass
        return False

    def check_hello(self, link: Link, node_id: str, payload: Any) -> None:
        """Checks a hello in the order of spec/cluster.md."""
        version = dict(payload).get("version") if isinstance(payload, Map) else None
        if version != VERSION and SCALARS["u64"](version):
            raise Refused("HELLO-4", f"version {version}; this node has version {VERSION}", "VERSION_MISMATCH")
        check_payload(payload)
        link.hello = hello = parse("hello", payload)
        link.server, link.cluster_id = Server(node_id, hello.store_id), hello.cluster_id
        link.is_member = hello.member is not False
        if not (NODE_ID.fullmatch(node_id) and parse_address(hello.address) and hello.expected_size):
            raise Refused("HELLO-5", "an invalid node id, address or size")
        ids = {self.members().cluster_id, hello.cluster_id} - {None}
        if hello.cluster != self.settings["cluster"] or len(ids) > 1:
            raise Refused("HELLO-4", "this node belongs to another cluster", "CLUSTER_MISMATCH")
        if hello.boot_id == self.disk.boot_id:
            raise Refused("HELLO-6", "this is the same process", "SELF_CONNECTION")
        if node_id == self.me.node_id:
            raise Refused("HELLO-6", f"this node is {node_id}", "NODE_ID_IN_USE")
        if link.is_member and not ids and hello.expected_size != self.size:
            raise Refused("HELLO-4", f"this node expects {self.size} members", "SIZE_MISMATCH")

    async def check_id_conflict(self, link: Link) -> None:
        """Decides between processes with the same node id.

        The new one may stay if the cluster needs it more (HELLO-12), or if the others do not answer (HELLO-7).
        """
        node_id, members = link.server.node_id, self.members()
        voters, others = members.voters + members.outgoing, members.learners + members.newcomers
        incumbents = [other for other in self.links if other.server.node_id == node_id]
        incumbents = [other for other in incumbents if other.hello.boot_id != link.hello.boot_id]
        if self.disk.is_fresh:  # the list that it has discovered does not count
            voters = []

        def need(it: Link) -> tuple[bool, bool, bool]:
            return it.server in voters, it.server in voters + others, it.cluster_id is not None

        if any(not link.is_member or it.server == link.server or need(it) >= need(link) for it in incumbents):
            asked = monotonic()
            for other in incumbents:
                other.send("PING", id=0, pong=False)
            while monotonic() < asked + 1 and any(other in self.links for other in incumbents):
                if any(other.heard > asked for other in incumbents):
                    raise Refused("HELLO-7", f"another process answers as {node_id}", "NODE_ID_IN_USE")
                await asyncio.sleep(0.01)
        if link.is_member and self.disk.is_older_copy(link.server, link.hello):
            raise STALE
        for other in incumbents:
            other.refuse(Refused("HELLO-12", f"another process is {node_id} now", "NODE_ID_IN_USE"))
            self.drop(other)

    def refuse_lost_data(self, link: Link) -> None:
        """Excludes a follower that has lost entries which it had acknowledged (LEADER-10)."""
        refused = [link.hello.boot_id, *self.disk.directories[link.server].refused]
        self.disk.directories[link.server] = unknown(link.server, refused)
        link.refuse(STALE)
        for other in [other for other in self.links if other.server == link.server]:
            self.drop(other)
