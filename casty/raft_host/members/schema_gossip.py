"""`SchemaGossip` learns which commands the other members can read (spec PEER-16)."""

from functools import lru_cache
from zlib import crc32

from casty.errors import ProtocolError
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.observer import MeshObserver
from casty.network.roles import MEMBER
from casty.node.node import Node
from casty.raft.types import NodeId
from casty.raft_host.disk.writer import LogStorage
from casty.raft_host.members.schemas import MemberSchemas
from casty.wire.member_schema import INCOMPATIBLE_MACHINES, STORE, Schema
from casty.wire.messages import UPGRADE_ADVICE, Peers


class SchemaGossip(MeshObserver):
    """Keeps `MemberSchemas` up to date, and refuses members that run an incompatible version."""

    def __init__(self, node: Node, mesh: Mesh, log_storage: LogStorage, schemas: MemberSchemas) -> None:
        self._node = node
        self._mesh = mesh
        self._log_storage = log_storage
        self._schemas = schemas
        mesh.subscribe(self)
        node.on_tick(self._tick)

    def _tick(self) -> None:
        self._schemas.keep([each.server for each in self._mesh.routes.all() if each.role is MEMBER])

    @property
    def readable_commands(self) -> bytes | None:
        """This node's encoded schema, or None on a non-member node (spec PEER-16)."""
        is_member = self._log_storage.storage is not None and self._node.identity.member
        return self._schemas.readable if is_member else None

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        """Record the schema in a member's PEER_LIST frame. The first frame may omit it (spec PEER-16)."""
        if connection.server is None or connection.hello is None or not connection.hello.member:
            return
        commands = message.commands
        if commands is not None or not connection.has_listed:
            connection.record_peer_list()
            schema = None
            if commands is not None:
                schema = _schema_in(commands, connection.node_id)
            self._schemas.learn(connection.server, schema, crc32(commands or b""))


# Every connection brings a copy of its member's schema, but a cluster runs only a few versions at a time.
@lru_cache(maxsize=4)
def _decode_schema(commands: bytes) -> Schema:
    return Schema.decode(commands)


def _schema_in(commands: bytes, sender: NodeId) -> Schema:
    """Decode a peer's schema, raising ProtocolError if it is invalid or from an incompatible release."""
    try:
        schema = _decode_schema(commands)
    except ValueError as error:
        raise ProtocolError("BAD_PAYLOAD", "PEER-16", f"PEER_LIST.commands: {error}") from None
    if schema.machines & INCOMPATIBLE_MACHINES and STORE not in schema.machines:
        text = f"node {sender} writes an older log format. {UPGRADE_ADVICE}"
        raise ProtocolError("VERSION_MISMATCH", "PEER-16", text)
    return schema
