"""`MemberSchemas` decides which commands may enter the log: those that every member can read (spec REQUEST-6).

Each member tells the others its schema. While a member is away, its last schema counts. A member that was never
heard of counts as one like this node, because the cluster must work without it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from zlib import crc32

from casty.errors import NotExecutedError, SerializationError
from casty.raft.types import Configuration, NodeId, ServerId
from casty.wire.member_schema import CALLBACK, STORE, Schema, Shape, first_unreadable


class MemberSchemas:
    """The schemas of the members. Almost always they are all alike, and then no command is looked at.

    `describe` returns the schema of this node.
    """

    def __init__(self, describe: Callable[[], Schema]) -> None:
        self.members: dict[NodeId, Schema | None] = {}
        """The schemas of the other servers in the configuration; None for one that tells none."""
        self.batch_refusal = ""
        """Why no batch may be appended; empty if one may."""
        self.may_differ = False
        """False only if `other_versions` is empty. It is cheap enough for each message."""
        self._describe = describe
        self._here: Schema | None = None
        self._encoded: bytes | None = None
        self._schemas: dict[ServerId, Schema | None] = {}
        """The last schema of each other server."""
        self._checksums: dict[ServerId, int] = {}
        """Of the bytes that each one has sent. Another implementation may encode an equal schema otherwise."""
        self._configuration: Configuration | None = None
        self._other_types: dict[NodeId, Mapping[str, Shape]] | None = None
        """The types of the members that have other ones than this node; None if that must be found out."""

    @property
    def here(self) -> Schema:
        """The schema of this node."""
        if self._here is None:
            self._here = self._describe()
        return self._here

    @property
    def readable(self) -> bytes:
        """The schema of this node as the others get it (spec PEER-16)."""
        if self._encoded is None:
            self._encoded = self.here.encode()
        return self._encoded

    def checksum(self) -> int:
        """The CRC-32 of `readable`."""
        return crc32(self.readable)

    def renew(self) -> None:
        """Notes that the schema of this node has changed."""
        self._here = self._encoded = self._other_types = None
        self.may_differ = True

    def learn(self, server: ServerId, schema: Schema | None, checksum: int) -> None:
        """Notes the schema of another server; None if it sends none."""
        self._schemas[server] = schema
        self._checksums[server] = checksum
        self._find_members()

    def follow(self, configuration: Configuration | None) -> None:
        """Notes the configuration in force."""
        if configuration is not self._configuration:
            self._configuration = configuration
            self._find_members()

    def keep(self, connected: Collection[ServerId | None]) -> None:
        """Forgets the servers that are neither members nor connected."""
        for server in self._schemas.keys() - self._servers - set(connected):
            del self._schemas[server], self._checksums[server]

    @property
    def _servers(self) -> frozenset[ServerId]:
        return self._configuration.servers if self._configuration is not None else frozenset()

    def _find_members(self) -> None:
        known = sorted(self._servers & self._schemas.keys())
        self.members = {server.node_id: self._schemas[server] for server in known}
        self._other_types = None
        self.may_differ = True
        unable = [name for name, told in self.members.items() if told is None or STORE not in told.machines]
        self.batch_refusal = f"there is no store on {', '.join(unable)}" if unable else ""

    @property
    def knows_all(self) -> bool:
        """Whether `members` has all other servers of the configuration."""
        return len(self.members) == len(self._servers) - 1

    def other_versions(self) -> dict[int, Schema]:
        """The schemas of the members that differ from this node, by their checksums."""
        servers = sorted(self._servers & self._schemas.keys())
        schemas = {self._checksums[server]: self._schemas[server] for server in servers}
        codes = {code: told for code, told in schemas.items() if told is not None and told != self.here}
        self.may_differ = bool(codes)
        return codes

    def schema_of(self, server: ServerId) -> Schema | None:
        """What that server has last told; None if nothing."""
        return self._schemas.get(server)

    def checksum_of(self, server: ServerId) -> int:
        """The `checksum` of that server; 0 if it has told nothing."""
        return self._checksums.get(server, 0)

    def has_callback(self, server: ServerId) -> bool:
        """Whether that server has told an apply callback."""
        schema = self._schemas.get(server)
        return schema is not None and CALLBACK in schema.machines

    def check_value(self, command: bytes) -> None:
        """Checks a user's value. Raises NotExecutedError if some member has a state but no apply callback, and
        SerializationError if some member could not read the value."""
        if self._other_types is None:
            self._other_types = self._compare()
        if not self._other_types:
            return
        problems = {
            node_id: found
            for node_id, types in self._other_types.items()
            if (found := first_unreadable(command, types))
        }
        if problems:
            name = next(iter(problems.values()))[0]
            text = "; ".join(f"{node_id}: {why}" for node_id, (kind, why) in problems.items() if kind == name)
            advice = "first start the new version of your program on all members"
            raise SerializationError(f"not all members can read this {name} ({text}): {advice}")

    def _compare(self) -> dict[NodeId, Mapping[str, Shape]]:
        active = {name: told for name, told in self.members.items() if told is not None and told.has_state}
        if unable := [name for name, told in active.items() if CALLBACK not in told.machines]:
            raise NotExecutedError(f"there is no apply callback on {', '.join(unable)}")
        return {
            name: told.types
            for name, told in active.items()
            if told.types is not None and told.types != self.here.types
        }
