"""Peer connections, handshakes and discovery (spec/cluster.md)."""

import asyncio
import random
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Any, Final

from disk import BOOTS_MAX, Disk, new_directory_record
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
    """Split an address into host and port, or return None if it is invalid (HELLO-5)."""
    found = re.fullmatch(r"(?:\[([^\s\[\]]+)\]|([^\s\[\]:]+)):([0-9]{1,5})", address)
    if not found or not address.isprintable():
        return None
    host = found[1] or found[2]
    port = int(found[3])
    return (host, port) if len(host.encode()) <= 253 and 1 <= port <= 65535 else None


def format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def log(text: str, error: Struct) -> None:
    """Print an ERROR received from a peer, truncated and escaped (ERROR-1)."""
    print(text, ascii(error.code[:40]), ascii(error.text[:200]), file=sys.stderr, flush=True)


@dataclass
class DialTarget:
    """The state of dialing one address at which there may be a node."""

    node_id: str = ""  # the node at this address, if known
    backoff: float = 0.1  # seconds to wait after the next attempt
    due: float = 0.0
    attempt: asyncio.Task[None] | None = None  # the latest attempt, which runs until its connection closes


class Peers:
    """A node's connections to its peers.

    Requests go out on the connections that this node dialed, and their responses return on the same ones
    (PEER-6).
    """

    members: Callable[[], Struct]  # returns the configuration in force

    def __init__(self, settings: dict[str, str], disk: Disk, handle: Callable[..., None]) -> None:
        """Prepare to connect to peers.

        `handle` is called with the link, type number, name and payload of each frame after the hellos.
        """
        self.settings = settings
        self.disk = disk
        self.me = disk.server
        self.handle = handle
        self.size = int(settings["n"])
        self.links: list[Link] = []  # the connections with accepted hellos
        self.dialled: dict[str, Link] = {}  # the outbound connections, by node id
        self.lost: list[Link] = []  # the connections that closed in the last three seconds
        self.targets: dict[str, DialTarget] = {}  # by address
        self.announced_revision = 0  # the last revision announced to peers
        self.announced_at = 0.0
        self.free_dials = asyncio.Semaphore(64)

    async def listen(self) -> str:
        """Start accepting connections, and return the address that was bound."""
        server = await asyncio.start_server(self.accept, self.settings["host"], int(self.settings["port"]))
        bound = format_address(*server.sockets[0].getsockname()[:2])
        self.address = self.settings["advertise"] or bound
        self.targets |= {
            seed: DialTarget() for seed in self.settings["seeds"].split(",") if parse_address(seed)
        }
        self.targets |= {own: DialTarget(self.me.node_id) for own in (self.address, bound)}
        return bound

    def tick(self) -> None:
        """Close dead connections (PEER-9), and dial the known nodes that are not connected (PEER-2)."""
        now = monotonic()
        for link in self.links.copy():
            if now - link.heard > PING_DEAD_SECONDS:
                self.drop(link)
            elif now - max(link.heard, link.pinged) > PING_IDLE_SECONDS:
                link.pinged = now
                link.send("PING", id=0, pong=False)
        if self.disk.revision > self.announced_revision and now - self.announced_at > 0.5:  # PEER-11
            self.announced_revision = self.disk.revision
            self.announced_at = now
            self.announce(revision=self.disk.revision)
        for address, target in self.targets.items():
            is_idle = target.attempt is None or target.attempt.done()
            if is_idle and target.due <= now and target.node_id not in (self.me.node_id, *self.dialled):
                target.attempt = asyncio.create_task(self.dial(address, target))

    # Connections

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        link = Link(self.me, reader, writer)
        if not await self.receive_hello(link):
            return link.close()
        for other in [other for other in self.links if other not in self.dialled.values()]:
            if (other.hello.boot_id, other.hello.lane) == (link.hello.boot_id, link.hello.lane):
                self.drop(other)  # PEER-7
        self.send_hello(link, link.hello.lane)
        return await self.serve(link)

    async def dial(self, address: str, target: DialTarget) -> None:
        """Connect to `address` and serve the connection until it closes. Then schedule a retry with backoff."""
        try:
            async with self.free_dials, asyncio.timeout(HELLO_SECONDS):
                host, port = parse_address(address) or ("", 0)
                link = Link(self.me, *await asyncio.open_connection(host, port, happy_eyeballs_delay=0.25))
            self.send_hello(link, "all")
            if await self.receive_hello(link, target) and link.server.node_id not in self.dialled:
                target.node_id = link.server.node_id
                target.backoff = 0.1
                self.dialled[target.node_id] = link
                await self.serve(link)
            link.close()
        except OSError, UnicodeError:
            pass  # no node answers
        target.due = monotonic() + target.backoff * random.uniform(0.5, 1)
        target.backoff = min(2 * target.backoff, 10)

    async def serve(self, link: Link) -> None:
        """Exchange peer lists on an established connection, and handle its frames until it closes."""
        self.links.append(link)
        host, port = parse_address(link.hello.address) or ("", 0)
        if host in ("0.0.0.0", "::"):  # PEER-4
            host = link.writer.get_extra_info("peername")[0]
        link.address = format_address(host, port)
        if link.address in self.targets or len(self.targets) < PEERS_MAX:
            target = self.targets.setdefault(link.address, DialTarget())
            target.node_id = link.server.node_id
            target.backoff = 0.1
            target.due = 0
        known = {other.server.node_id: other.address for other in self.links}  # PEER-1
        link.send("PEER_LIST", peers=[*known.items()], cluster_id=self.members().cluster_id)  # PEER-20
        try:
            while True:
                self.handle(link, *await link.read())
                await asyncio.sleep(0)  # other connections get their turn
        except Refused as error:
            link.refuse(error)
        except OSError, EOFError:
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
        """Return the connection on which to send requests to a server, or None if there is none."""
        link = self.dialled.get(server.node_id)
        return link if link and link.server == server else None

    # Discovery

    def discovered(self) -> list[Server]:
        """Return the servers that will found the cluster, or an empty list until all are known (FORM-4)."""
        links = [link for link in self.links + self.lost if link.is_member]
        found = {self.me, *(link.server for link in links)}
        node_ids = {server.node_id for server in found}
        if len(found) != self.size or len(node_ids) != self.size:
            return []
        if any(link.cluster_id for link in links):  # a cluster exists, and founding another would split it
            return []
        return sorted(found)

    def announce(self, **fields: Any) -> None:
        """Send all connected nodes a PEER_LIST with updated `fields` of this node, such as its revision."""
        for link in self.links:
            link.send("PEER_LIST", peers=[], **fields)

    def on_peers(self, link: Link, message: Struct) -> None:
        connected = {self.me.node_id, *(other.server.node_id for other in self.links)}
        for node_id, address in message.peers:
            is_valid = NODE_ID.fullmatch(node_id) and parse_address(address)
            if is_valid and node_id not in connected and len(self.targets) < PEERS_MAX // 2:  # PEER-5
                self.targets.setdefault(address, DialTarget(node_id))
        for other in self.links:
            if message.cluster_id and other.server == link.server:
                other.cluster_id = message.cluster_id
        directory = self.disk.directories.get(link.server)
        if directory and directory.boot_id == link.hello.boot_id:
            directory.revision = max(directory.revision, message.revision or 0)

    # Hellos

    def send_hello(self, link: Link, lane: str) -> None:
        cluster = {"cluster": self.settings["cluster"], "cluster_id": self.members().cluster_id}
        node = {"store_id": self.me.store_id, "boot_id": self.disk.boot_id, "address": self.address}
        disk = {"revision": self.disk.revision, "boots": self.disk.boots[:BOOTS_MAX]} if self.disk.path else {}
        link.send("hello", version=VERSION, lane=lane, expected_size=self.size, **cluster, **node, **disk)

    async def receive_hello(self, link: Link, target: DialTarget | None = None) -> bool:
        """Read and check the peer's hello, and return whether it was accepted.

        `target` is the dialed address's state, or None for an inbound connection.
        """
        try:
            async with asyncio.timeout(HELLO_SECONDS):
                number, name, payload = await link.read(HELLO_MAX)
                if number == NUMBERS["ERROR"]:
                    error = parse("ERROR", decode(payload))
                    log("Rejected by a peer:", error)
                    if target and error.code == "SELF_CONNECTION":
                        target.node_id = self.me.node_id  # PEER-3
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
        except OSError, EOFError:
            pass
        return False

    def check_hello(self, link: Link, node_id: str, payload: Any) -> None:
        """Validate a hello in the order given by spec/cluster.md, and store its fields in `link`."""
        version = dict(payload).get("version") if isinstance(payload, Map) else None
        if version != VERSION and SCALARS["u64"](version):
            raise Refused("HELLO-4", f"version {version}; this node has version {VERSION}", "VERSION_MISMATCH")
        check_payload(payload)
        link.hello = hello = parse("hello", payload)
        link.server = Server(node_id, hello.store_id)
        link.cluster_id = hello.cluster_id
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
        """Raise `Refused` unless a new connection may replace those of other processes with its node id.

        It may if the cluster needs the new process more (HELLO-12), or if the others do not answer a ping
        (HELLO-7).
        """
        node_id = link.server.node_id
        members = self.members()
        voters = members.voters + members.outgoing
        others = members.learners + members.newcomers
        incumbents = [other for other in self.links if other.server.node_id == node_id]
        incumbents = [other for other in incumbents if other.hello.boot_id != link.hello.boot_id]
        if self.disk.is_fresh:  # merely discovered founders do not count as voters
            voters = []

        def need(candidate: Link) -> tuple[bool, bool, bool]:
            """Rank a process: first a voter, then any other member, then one that knows the cluster's id."""
            return (
                candidate.server in voters,
                candidate.server in voters + others,
                candidate.cluster_id is not None,
            )

        def has_priority(incumbent: Link) -> bool:
            return not link.is_member or incumbent.server == link.server or need(incumbent) >= need(link)

        if any(has_priority(incumbent) for incumbent in incumbents):
            asked = monotonic()
            for other in incumbents:
                other.send("PING", id=0, pong=False)
            while monotonic() < asked + 1 and any(other in self.links for other in incumbents):
                if any(other.heard > asked for other in incumbents):
                    raise Refused("HELLO-7", f"another process answers as {node_id}", "NODE_ID_IN_USE")
                await asyncio.sleep(0.01)
        if link.is_member:
            is_stale = self.disk.is_stale_directory(link.server, link.hello)
            self.disk.remember_hello(link.server, link.hello, is_stale)
            if is_stale:  # it has forgotten votes and entries, so counting it could lose a committed command
                raise STALE
        for other in incumbents:
            other.refuse(Refused("HELLO-12", f"another process is {node_id} now", "NODE_ID_IN_USE"))
            self.drop(other)

    def refuse_lost_data(self, link: Link) -> None:
        """Disconnect and ban a follower that has lost entries that it had acknowledged (LEADER-10)."""
        refused = [link.hello.boot_id, *self.disk.directories[link.server].refused]
        self.disk.directories[link.server] = new_directory_record(link.server, refused)
        link.refuse(STALE)
        for other in [other for other in self.links if other.server == link.server]:
            self.drop(other)
