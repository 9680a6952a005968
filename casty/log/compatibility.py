"""`Compatibility` decides which commands may enter the log: those that every member can read (spec REQUEST-6).

Each member tells the others its schema. While a member is away, its last schema counts. A member that was never
heard of counts as one like this node, because the cluster must work without it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import Final
from zlib import crc32

from casty.errors import NotExecutedError, SerializationError
from casty.log.machines import StateMachines
from casty.log.requests import RESULTS, SESSIONS
from casty.raft.types import Configuration, NodeId, ServerId
from casty.values.types import TypeRegistry
from casty.wire.member_schema import ActorClass, Schema, Shape, lack_in

ANNOUNCE_SECONDS: Final = 0.5
"""So long after this node has got a state machine, the news that the others have got it may be on its way."""


class UnknownMachineError(NotExecutedError):
    """Some member lacks what a command needs. Another attempt would be refused, too."""


class Compatibility:
    """The schemas of the members. Almost always they are all alike, and then no command is looked at."""

    def __init__(self, types: TypeRegistry, machines: StateMachines) -> None:
        """Both are those of this node."""
        self.classes: Callable[[Mapping[str, type]], Mapping[str, ActorClass]] = lambda types: {}
        """The classes of replicated actors that this node has, for its types."""
        self._types = types
        self._machines = machines
        self._here: Schema | None = None
        self._encoded: bytes | None = None
        self._renewed_at = -math.inf
        self._schemas: dict[ServerId, Schema | None] = {}
        """The last schema of each other server; None if it sends none, because it is of an older version."""
        self._checksums: dict[ServerId, int] = {}
        """Of the bytes that each one has sent. Another implementation may encode an equal schema otherwise."""
        self._configuration: Configuration | None = None
        self._members: dict[NodeId, Schema | None] = {}
        """The schemas of the other servers in the configuration."""
        self.old_members: list[NodeId] = []
        """The members that cannot read commands with a header (spec REQUEST-1)."""
        self._everywhere: set[str] = {SESSIONS}
        """The state machines that all members are known to have."""
        self._others: dict[NodeId, Mapping[str, Shape]] | None = None
        """The types of the members that have other ones than this node; None if that must be found out."""
        self.checked: set[str] = set()
        """The state machines whose commands need no check: see `mark_checked`."""

    @property
    def here(self) -> Schema:
        """The schema of this node."""
        if self._here is None:
            types = self._types.common_types()
            self._here = Schema.of([*self._machines.names, RESULTS], types, self.classes(types))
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

    def renew(self, now: float) -> None:
        """Notes that the state machines or types of this node have changed. `now` is in seconds."""
        self._renewed_at = now
        self._here = self._encoded = self._others = None
        self.checked.clear()

    def learn(self, server: ServerId, data: bytes | None) -> None:
        """Notes the schema of another server; None if it sends none. Raises ValueError if it is invalid."""
        self._schemas[server] = Schema.decode(data) if data is not None else None
        self._checksums[server] = crc32(data or b"")
        self._find_members()

    def follow(self, configuration: Configuration | None) -> None:
        """Notes the configuration in force."""
        if configuration is not self._configuration:
            self._configuration = configuration
            self._find_members()

    def keep(self, connected: Collection[ServerId | None]) -> None:
        """Forgets the servers that are neither members nor connected."""
        servers = self._configuration.servers if self._configuration is not None else frozenset["ServerId"]()
        for server in self._schemas.keys() - servers - set(connected):
            del self._schemas[server], self._checksums[server]

    def _find_members(self) -> None:
        servers = self._configuration.servers if self._configuration is not None else frozenset["ServerId"]()
        known = sorted(servers & self._schemas.keys())
        self._members = {server.node_id: self._schemas[server] for server in known}
        self.old_members = [node_id for node_id, schema in self._members.items() if schema is None]
        self._everywhere = {SESSIONS}
        self._others = None
        self.checked.clear()

    def mark_checked(self, name: str) -> None:
        """Notes that a command for this state machine was admitted. If all members have the same types, others
        need no check, until a member changes."""
        if not self._others and self._others is not None:
            self.checked.add(name)

    def check_machine(self, name: str, now: float = math.inf) -> None:
        """Raises NotExecutedError if some member has other state machines, but not this one. It is an
        UnknownMachineError, unless this node has just got one."""
        if name in self._everywhere:
            return
        lacking = [
            node_id
            for node_id, schema in self._members.items()
            if schema is not None and name not in schema.machines
            if schema.has_state or name.startswith("$")
        ]
        if lacking:
            what = f"state machine {name!r}" if name else "apply callback"
            error = NotExecutedError if now < self._renewed_at + ANNOUNCE_SECONDS else UnknownMachineError
            raise error(f"there is no {what} on {', '.join(lacking)}")
        self._everywhere.add(name)

    @property
    def is_uniform(self) -> bool:
        """Whether all members are known to have the same state machines and types as this node."""
        servers = self._configuration.servers if self._configuration is not None else ()
        schemas = self._members.values()
        return 0 < len(schemas) == len(servers) - 1 and all(schema == self.here for schema in schemas)

    def can_apply(self, server: ServerId, machine: str | None) -> bool:
        """Whether that server has told this state machine; with None, any state machine of the user."""
        schema = self._schemas.get(server)
        return schema is not None and (schema.has_state if machine is None else machine in schema.machines)

    def schema_of(self, server: ServerId) -> Schema | None:
        """What that server has last told; None if nothing."""
        return self._schemas.get(server)

    def checksum_of(self, server: ServerId) -> int:
        """The `checksum` of that server; 0 if it has told nothing."""
        return self._checksums.get(server, 0)

    def has_class(self, name: str) -> bool:
        """Whether another member has told a class of replicated actors with this name."""
        return any(schema is not None and name in schema.classes for schema in self._members.values())

    def all_lack_class(self, name: str) -> bool:
        """Whether all other members have told that they have no such class."""
        servers = self._configuration.servers if self._configuration is not None else ()
        return len(self._members) == len(servers) - 1 and not self.has_class(name)

    def may_have(self, machine: str) -> list[NodeId]:
        """The members that have this state machine, or that have told nothing. This node is among those."""
        servers = sorted(self._configuration.servers) if self._configuration is not None else ()
        schemas = {server.node_id: self._schemas.get(server) for server in servers}
        return [node_id for node_id, schema in schemas.items() if schema is None or machine in schema.machines]

    def check_types(self, command: bytes) -> None:
        """Raises SerializationError if some member could not read the command (spec REQUEST-6)."""
        if self._others is None:
            self._others = {
                node_id: schema.types
                for node_id, schema in self._members.items()
                if schema is not None and schema.has_state and schema.types not in (None, self.here.types)
            }
        if not self._others:
            return
        lacks = {
            node_id: found for node_id, types in self._others.items() if (found := lack_in(command, types))
        }
        if lacks:
            name = next(iter(lacks.values()))[0]
            text = "; ".join(f"{node_id}: {why}" for node_id, (kind, why) in lacks.items() if kind == name)
            advice = "first start the new version of your program on all members"
            raise SerializationError(f"not all members can read this {name} ({text}): {advice}")
