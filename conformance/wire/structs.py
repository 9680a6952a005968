"""The structs of `spec/wire.md`, which are parts of messages."""

from typing import NamedTuple


class Server(NamedTuple):
    """The identity of a Raft server: its node id and the storage id of its data directory."""

    node_id: str
    store_id: bytes


class Entry(NamedTuple):
    """One Raft log entry. Its index is implied by its position in the request."""

    term: int
    kind: str
    data: bytes


class Peer(NamedTuple):
    """A node and its address."""

    node_id: str
    address: str


class Blocker(NamedTuple):
    """An actor whose full mailbox keeps its node from reading a connection."""

    node_id: str
    actor: str


class Boot(NamedTuple):
    """One start of a node's process: its random id, and the revision of the data directory at that time."""

    boot_id: bytes
    revision: int


class Configuration(NamedTuple):
    """A cluster configuration: the content of a `members` log entry. Each list is sorted by node id."""

    cluster_id: bytes
    voters: tuple[Server, ...]
    outgoing: tuple[Server, ...] = ()
    learners: tuple[Server, ...] = ()
    newcomers: tuple[Server, ...] = ()
