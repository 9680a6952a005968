"""Tracks the other members' application versions, and asks which records they can decode (spec CHECK-1)."""

from collections.abc import Iterable
from itertools import batched
from typing import Any, Final, NamedTuple

from casty.network.connection import Connection
from casty.network.observer import MeshObserver
from casty.network.roles import MEMBER
from casty.raft.quorum import quorum_of
from casty.raft.types import Index, NodeId, ServerId
from casty.raft_host.calls.log_service import checked
from casty.raft_host.host import RaftHost
from casty.raft_host.members.health import Condition
from casty.remote.messaging import RemoteMessaging
from casty.replicated.protocol.requests import REPLICAS_SERVICE
from casty.wire.messages import Peers

ASKED_KEYS: Final = 32
"""The number of keys in one question, which must fit within the smallest frame size limit of a node."""

ASK_SECONDS: Final = 10.0


class _Report(NamedTuple):
    """A peer's last reported application version, and whether that version has proved it can read the data."""

    app_fingerprint: int | None
    has_passed: bool


class PeerVersions(MeshObserver):
    """Tracks which application version each other member runs, and asks members which records they can read."""

    def __init__(self, host: RaftHost, remote: RemoteMessaging) -> None:
        self.change_count = 0
        """Increases whenever a peer connects, or reports another version or readiness."""
        self._host = host
        self._remote = remote
        self._reports: dict[ServerId, _Report] = {}
        host.mesh.subscribe(self)

    def peer_up(self, connection: Connection) -> None:
        server = connection.server
        if server is None:
            return
        self._reports.pop(server, None)  # it may have restarted
        if server in self.others and connection.hello is not None and connection.hello.clock is None:
            self._record(server, _Report(None, has_passed=False))  # it sends no reports

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        server = connection.server
        if message.clock is not None and server is not None and server in self.others:
            self._record(server, _Report(message.code, has_passed=not message.unready))

    def _record(self, server: ServerId, report: _Report) -> None:
        if self._reports.get(server) != report:
            self._reports[server] = report
            self.change_count += 1

    @property
    def others(self) -> frozenset[ServerId]:
        """The other members of the cluster."""
        configuration = self._host.cluster.configuration
        if configuration is None:
            return frozenset()
        return configuration.servers - {self._host.node.server}

    @property
    def connected(self) -> frozenset[ServerId]:
        """The other members that are connected."""
        return self.others.intersection(self._host.health.connected)

    def sees_quorum(self) -> bool:
        """Return whether this member is connected to the leader and to a majority of the voters."""
        raft = self._host.raft
        if raft is None or raft.configuration is None:
            return False
        present = {raft.me, *self.connected}
        return raft.leader in present and quorum_of(raft.configuration).reached(present)

    def has_no_actor_types(self, server: ServerId) -> bool:
        """Return whether a peer has advertised that it declares no actor types, and so can decode nothing."""
        schema = self._host.schemas.schema_of(server)
        return schema is not None and not schema.classes

    def has_actor_types(self, server: ServerId) -> bool:
        """Return whether a peer has advertised that it declares actor types."""
        schema = self._host.schemas.schema_of(server)
        return schema is not None and bool(schema.classes)

    def _with_actor_types(self) -> list[tuple[ServerId, _Report]]:
        """Return each connected peer that is known to declare actor types, with its reported version."""
        return [
            (server, self._reports[server])
            for server in self.connected
            if server in self._reports and self.has_actor_types(server)
        ]

    def has_ready_voter(self) -> bool:
        """Return whether another voter is connected, healthy, and has proved that it can decode the data."""
        health = self._host.health
        return any(
            report.has_passed and server in health.voters and health.condition_of(server) == Condition()
            for server, report in self._with_actor_types()
        )

    def has_peer_to_compare(self, app_fingerprint: int | None) -> bool:
        """Return whether a connected peer might be able to decode stored records that this member cannot.

        Such a peer declares actor types. It has either proved that it can decode the data, or runs another
        application version than this member, whose version is `app_fingerprint`.
        """
        return any(
            report.has_passed or self._differs(server, app_fingerprint)
            for server, report in self._with_actor_types()
        )

    def differing(self, app_fingerprint: int | None) -> tuple[list[NodeId], list[NodeId]]:
        """Return two lists of node ids: members on another application version, and on an unknown one."""
        different: list[NodeId] = []
        unknown: list[NodeId] = []
        for server in sorted(self.others):
            if server not in self._reports:
                unknown.append(server.node_id)
            elif self._differs(server, app_fingerprint):
                different.append(server.node_id)
        return different, unknown

    def _differs(self, server: ServerId, app_fingerprint: int | None) -> bool:
        schemas = self._host.schemas
        if self._reports[server].app_fingerprint != app_fingerprint:
            return True
        return schemas.schema_of(server) != schemas.here

    # ------------------------------------------------------------------------------------------- questions

    async def ask_for_fingerprints(self, server: ServerId) -> bytes:
        """Ask a peer for the hashes of its application's classes, and return them still encoded.

        The result is empty if the peer sends none (spec CHECK-1). A failed request raises `CastyError`.
        """
        answer = await self._ask(server, keys=[])
        fingerprints = answer.get("fingerprints")
        return fingerprints if isinstance(fingerprints, bytes) else b""

    async def can_read_any(
        self, server: ServerId, failures: Iterable[tuple[bytes, bytes]], index: Index
    ) -> bool | None:
        """Return whether a peer can read any of the records that this member cannot, or None if it cannot tell.

        Args:
            server: The peer.
            failures: For each record, its key and the key at which decoding failed: its own, or a table row's.
            index: A log index at which all these records existed.

        Raises:
            CastyError: The peer did not answer.
        """
        for batch in batched(failures, ASKED_KEYS):
            keys = [key for key, _ in batch]
            starts = [None if position == key else position for key, position in batch]
            answer = await self._ask(server, keys=keys, starts=starts, index=index)
            if answer.get("reads") is True:
                return True
            if answer.get("reads") is not False:
                return None
        return False

    async def _ask(self, server: ServerId, **fields: object) -> dict[str, Any]:
        service = self._remote.ref(server.node_id, REPLICAS_SERVICE, MEMBER)
        return checked(await service.ask({"op": "reads", **fields}, timeout=ASK_SECONDS))
