"""The configurations in the log, by index, and the codec of the entries that contain them (spec FORM-6).

Entries of kind `members` are the only ones whose data the core itself writes and reads.
"""

from __future__ import annotations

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
"""The longest member list (spec limit members_max)."""

_LISTS = ("voters", "outgoing", "learners", "newcomers")

VERSION = 2
"""The version of the protocol that this server speaks (spec MEMBERS-13)."""


class Configurations:
    """The configurations in a server's log, oldest first. The last one is in force, committed or not.

    The first one is that of the snapshot, or of entry 1.
    """

    __slots__ = ("_history", "in_force", "origin")

    def __init__(self, origin: Members, index: Index, configuration: Configuration) -> None:
        self.origin = origin
        """The voters of entry 1. They never change (spec FORM-6)."""
        self._history = [(index, configuration)]
        self.in_force = configuration
        """The last one. It is no property, because a leader needs it again and again for each command."""

    @property
    def index(self) -> Index:
        """The entry that brought the configuration in force, or the end of the snapshot that did."""
        return self._history[-1][0]

    def at(self, index: Index) -> Configuration:
        """The configuration after this entry, which must not be older than the latest snapshot."""
        return next(configuration for begin, configuration in reversed(self._history) if begin <= index)

    def add(self, first: Index, entries: Sequence[Entry]) -> None:
        """Notes the configurations among the entries, the first of which is at `first`.

        Skips those up to the one in force, because a snapshot covers them.
        """
        for index, entry in enumerate(entries, first):
            if entry.kind is EntryKind.MEMBERS and index > self.index:
                self.in_force = decode_configuration(entry.data)
                self._history.append((Index(index), self.in_force))

    def truncate(self, first: Index) -> None:
        """Forgets the configurations from `first` on, because their entries are removed (spec MEMBERS-2)."""
        while self.index >= first:
            del self._history[-1]
        self.in_force = self._history[-1][1]

    def compact(self, index: Index) -> None:
        """Forgets the configurations that were replaced before `index`, which a snapshot now covers."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]


def configurations_in(
    snapshot: Snapshot | None, first: Index, entries: Sequence[Entry], older: OlderEntries | None = None
) -> Configurations | None:
    """Those of a log that begins at `first`, perhaps before the snapshot ends; None if both are empty.

    `older` comes before `first`.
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
    """The servers as a member list: sorted by the bytes of their node ids (spec FORM-6)."""
    return tuple(sorted(servers, key=lambda server: (server.node_id.encode(), server.store_id)))


def is_member_list(members: Members) -> bool:
    """Whether this is a valid member list: 1 to MEMBERS_MAX servers, sorted, with distinct node ids."""
    return bool(members) and _is_sorted(members)


def encode_configuration(configuration: Configuration) -> bytes:
    """The data of a `members` entry."""
    fields = {name: value for name, value in configuration._asdict().items() if value or name != "ancestors"}
    return msgpack.packb(fields)


def decode_configuration(data: bytes) -> Configuration:
    """The configuration in the data of a `members` entry.

    Raises ValueError if it is invalid, or of another version of the protocol.
    """
    try:
        value: Any = msgpack.unpackb(data)
    except Exception as error:
        msg = f"{len(data)} bytes that are no configuration ({error})"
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
            msg = f"a configuration is a map of cluster_id, {', '.join(_LISTS)}, not {value!r:.80}"
            raise ValueError(msg)
    for name, servers in zip(_LISTS, lists, strict=True):
        if not _is_sorted(servers) or (name == "voters" and not servers):
            found = ", ".join(map(str, servers)) or "none"
            msg = f"{name} must be sorted, distinct and at most {MEMBERS_MAX}, not {found:.200}"
            raise ValueError(msg)
    ancestors = value.get("ancestors", b"")
    if type(ancestors) is not bytes:
        msg = f"ancestors is a bin, not {ancestors!r:.80}"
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
            msg = f"a member is [node_id, 16 bytes], not {value!r:.80}"
            raise ValueError(msg)
