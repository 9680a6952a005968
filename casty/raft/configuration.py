"""Track the cluster configurations in the log, and encode and decode their entries (spec FORM-6).

`members` entries are the only ones whose data the core interprets.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any

import msgpack

from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    EntryKind,
    Index,
    Members,
    NodeId,
    OlderEntries,
    ServerId,
    Snapshot,
    StoreId,
)

MEMBERS_MAX = 64
"""Maximum length of a member list (spec limit members_max)."""

_LISTS = ("voters", "outgoing", "learners", "newcomers")

VERSION = 2
"""The version of the protocol that this server speaks (spec MEMBERS-13)."""


class Configurations:
    """The cluster configurations in a server's log, oldest first.

    The first one comes from the snapshot, or from log entry 1 if there is no snapshot.

    The latest configuration is in force whether or not it is committed (paper §6).
    """

    __slots__ = ("_history", "in_force", "origin")

    def __init__(self, origin: Members, index: Index, configuration: Configuration) -> None:
        self.origin = origin
        """The founding members: the voters in entry 1, which never change (spec FORM-6)."""
        self._history = [(index, configuration)]
        self.in_force = configuration
        """The latest configuration. A plain attribute, because the leader reads it often for each command."""

    @property
    def index(self) -> Index:
        """The log index of the latest configuration.

        If that configuration came from a snapshot, this is the snapshot's last index.
        """
        return self._history[-1][0]

    def at(self, index: Index) -> Configuration:
        """Return the configuration as of `index`, which must not precede the latest snapshot."""
        return next(configuration for begin, configuration in reversed(self._history) if begin <= index)

    def add(self, first: Index, entries: Sequence[Entry]) -> None:
        """Record the configurations among `entries`, which start at index `first`.

        Entries at or before the latest configuration's index are skipped, because a snapshot covers them.
        """
        for index, entry in enumerate(entries, first):
            if entry.kind is EntryKind.MEMBERS and index > self.index:
                self.in_force = decode_configuration(entry.data)
                self._history.append((Index(index), self.in_force))

    def truncate(self, first: Index) -> None:
        """Drop the configurations at or after index `first` when the log is truncated (spec MEMBERS-2)."""
        while self.index >= first:
            del self._history[-1]
        self.in_force = self._history[-1][1]

    def compact(self, index: Index) -> None:
        """Drop the configurations superseded at or before `index`, which a snapshot now covers."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]


def configurations_in(
    snapshot: Snapshot | None, first: Index, entries: Sequence[Entry], older: OlderEntries | None = None
) -> Configurations | None:
    """Collect the configurations from a snapshot and a log. Return None if the server has neither.

    `entries` start at index `first` and may overlap the snapshot. `older` describes the on-disk entries
    that precede them.
    """
    parts = [(first, entries)]
    if older is not None:
        parts = [*((index, (entry,)) for index, entry in older.members), *parts]
    if snapshot is not None:
        found = Configurations(snapshot.origin, snapshot.last_included_index, snapshot.configuration)
    elif parts[0][1]:
        begin, part = parts[0]
        configuration = decode_configuration(part[0].data)
        found = Configurations(configuration.voters, begin, configuration)
    else:
        return None
    for begin, part in parts:
        found.add(begin, part)
    return found


def sorted_members(servers: Iterable[ServerId]) -> Members:
    """Return the servers as a member list, sorted bytewise by node id (spec PAYLOAD-3)."""
    return tuple(sorted(servers, key=lambda server: (server.node_id.encode(), server.store_id)))


def is_member_list(members: Members) -> bool:
    """Return whether `members` has 1 to MEMBERS_MAX servers, sorted, with distinct node ids."""
    return bool(members) and _is_sorted(members)


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration as the data of a `members` entry."""
    fields = {name: value for name, value in configuration._asdict().items() if value or name != "ancestors"}
    return msgpack.packb(fields)


def decode_configuration(data: bytes) -> Configuration:
    """Decode the data of a `members` entry.

    Raises ValueError if the data is invalid or belongs to another protocol version.
    """
    try:
        value: Any = msgpack.unpackb(data)
    except Exception as error:
        msg = f"cannot decode {len(data)} bytes as a configuration ({error})"
        raise ValueError(msg) from error
    match value:
        case {"version": version} if version != VERSION:
            msg = f"the cluster uses version {version!r:.80} of the protocol; this server speaks only {VERSION}"
            raise ValueError(msg)
        case {
            "cluster_id": bytes(cluster_id),
            "voters": [*voters],
            "outgoing": [*outgoing],
            "learners": [*learners],
            "newcomers": [*newcomers],
        } if len(cluster_id) == 16:
            lists = [tuple(map(_server, servers)) for servers in (voters, outgoing, learners, newcomers)]
        case _:
            msg = f"a configuration must be a map of cluster_id, {', '.join(_LISTS)}, not {value!r:.80}"
            raise ValueError(msg)
    for name, servers in zip(_LISTS, lists, strict=True):
        if not _is_sorted(servers) or (name == "voters" and not servers):
            found = ", ".join(map(str, servers)) or "none"
            msg = (
                f"{name} must be sorted, without duplicates, and list at most {MEMBERS_MAX} servers; "
                f"got {found:.200}"
            )
            raise ValueError(msg)
    ancestors = value.get("ancestors", b"")
    if type(ancestors) is not bytes:
        msg = f"the configuration field 'ancestors' must be a msgpack bin, not {ancestors!r:.80}"
        raise ValueError(msg)
    return Configuration(ClusterId(cluster_id), lists[0], lists[1], lists[2], lists[3], ancestors)


def _is_sorted(servers: Members) -> bool:
    ids = [server.node_id.encode() for server in servers]
    return len(ids) <= MEMBERS_MAX and all(a < b for a, b in pairwise(ids))


def _server(value: Any) -> ServerId:
    match value:
        case [str(node_id), bytes(store_id)] if len(store_id) == 16:
            return ServerId(NodeId(node_id), StoreId(store_id))
        case _:
            msg = f"a member must be a pair of a node id and a 16-byte storage id, not {value!r:.80}"
            raise ValueError(msg)
