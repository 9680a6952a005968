"""A server's durable state, stored in an append-only file."""

import fcntl
import os
import struct
import sys
import zlib
from typing import Any, Final, NoReturn

from values import NODE_ID, decode, encode
from wire import Server, Struct, parse, read_configuration

BOOTS_MAX: Final = 32


def die(status: int, text: str) -> NoReturn:
    """Print `text` and exit immediately. No cleanup is needed, because every promise is already durable."""
    print(text, file=sys.stderr, flush=True)
    os._exit(status)


def new_directory_record(server: Server, refused: list[bytes]) -> Struct:
    """Return an empty record of a peer's data directory, which lists only its `refused` boot ids."""
    return Struct("directory", server=server, boot_id=b"", revision=0, earlier=[], refused=refused[:BOOTS_MAX])


class Disk:
    """The persistent state of a server (Figure 2 of the Raft paper), stored as a journal of records.

    The attributes change only once a record is durable. Each record starts with its size, the checksum of its
    body, and a checksum of those two numbers. If the file ends inside a record or with zeros, the last write
    was interrupted, and nothing depends on it. Any other damage makes the node refuse to start (PERSIST-5).
    """

    def __init__(self, directory: str, node_id: str) -> None:
        """Load the state from `directory`, or keep it only in memory if that is empty.

        An empty `node_id` selects the id stored in the directory.
        """
        self.server = Server(node_id, b"")
        self.term = 0
        self.vote: Server | None = None
        self.locked: list[Server] = []  # the founders that this server voted for (FORM-5)
        self.log: list[Struct] = []  # entry 1 is log[0]
        self.configurations: dict[int, Struct] = {}  # the configurations in the log, by index (MEMBERS-2)
        self.directories: dict[Server, Struct] = {}  # what peers reported about their directories
        self.boots: list[tuple[bytes, int]] = []  # (boot id, revision) of each start, newest first
        self.revision = 0  # the number of records (HELLO-10)
        self.path = os.path.join(directory, "journal") if directory else None
        if self.path is not None:
            self.open(self.path)
        if not NODE_ID.fullmatch(self.server.node_id):
            die(64, "CF_NODE_ID: expected 1 to 64 letters, digits, dots, underscores, colons or hyphens")
        if self.server.node_id != (node_id or self.server.node_id):
            die(78, f"{self.path} belongs to the node {self.server.node_id}, not to {node_id}")
        if self.is_fresh:  # FORM-14
            self.server = Server(self.server.node_id, os.urandom(16))
        self.boot_id = os.urandom(16)
        self.write(server=self.server, boot_id=self.boot_id)  # syncs earlier records, too (PERSIST-6)

    @property
    def is_fresh(self) -> bool:
        """Whether the server has neither a log nor a vote for the founders of a cluster (FORM-2)."""
        return not (self.log or self.locked)

    def open(self, path: str) -> None:
        directory = os.path.dirname(path)
        try:
            os.makedirs(directory, exist_ok=True)
            self.file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
            fcntl.flock(self.file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            with open(path, "rb") as file:
                os.ftruncate(self.file, self.load(file.read()))
            for name in (directory, os.path.join(directory, os.pardir)):  # PERSIST-6
                handle = os.open(name, os.O_RDONLY)
                os.fsync(handle)
                os.close(handle)
        except OSError as error:
            die(78, f"{path} is in use or cannot be used: {error}")

    def load(self, data: bytes) -> int:
        """Apply all records in the journal `data`, and return the offset after the last complete one."""
        at = 0
        while at + 12 <= len(data):
            size, checksum, head_checksum = struct.unpack_from(">III", data, at)
            body = data[at + 12 : at + 12 + size]
            is_head_valid = zlib.crc32(data[at : at + 8]) == head_checksum
            if (is_head_valid and len(body) < size) or not any(memoryview(data)[at:]):
                break
            if not is_head_valid or zlib.crc32(body) != checksum:
                die(78, f"{self.path} is damaged at byte {at}: restore it, or delete it to join as a new node")
            self.revision += 1
            self.apply(parse("record", decode(body)))
            at += 12 + size
        return at

    def write(self, **changes: Any) -> None:
        """Append a record with `changes`, sync it and apply it. Exit if the write fails (PERSIST-4)."""
        record = Struct("record", directories=[*self.directories.values()], **changes)
        if self.path is not None:
            body = encode(record)
            head = struct.pack(">II", len(body), zlib.crc32(body))
            data = head + struct.pack(">I", zlib.crc32(head)) + body
            try:
                if os.write(self.file, data) < len(data):
                    raise OSError("the disk is full")
                os.fsync(self.file)
            except OSError as error:
                die(74, f"{self.path} cannot be written: {error}")
            self.revision += 1
        self.apply(record)

    def apply(self, record: Struct) -> None:
        self.server = record.server or self.server
        self.locked = record.locked or self.locked
        if record.boot_id:
            self.boots.insert(0, (record.boot_id, self.revision))
        if record.term is not None:
            self.term = record.term
            self.vote = record.vote
        if record.entries is not None:  # they replace everything after an index
            self.log[record.after :] = record.entries
            kept = {index: known for index, known in self.configurations.items() if index <= record.after}
            added = enumerate(record.entries, record.after + 1)
            new = {index: read_configuration(entry.data) for index, entry in added if entry.kind == "members"}
            self.configurations = kept | new
        if record.directories:
            self.directories = {known.server: known for known in record.directories}

    def is_stale_directory(self, server: Server, hello: Struct) -> bool:
        """Return whether a peer's hello shows that its data directory was rolled back (HELLO-11).

        Also record the hello, so that later ones can be compared with it.
        """
        known = self.directories.setdefault(server, new_directory_record(server, []))
        boots: list[tuple[bytes, int]] = hello.boots or []
        ids = [boot_id for boot_id, _ in boots]
        is_stale = bool({hello.boot_id, *ids} & {*known.refused})
        if hello.revision is not None and known.boot_id not in (b"", hello.boot_id) and not is_stale:
            if known.boot_id in ids[1:]:  # the next start shows where the copy was made
                is_stale = boots[ids.index(known.boot_id) - 1][1] <= known.revision
            else:
                is_stale = 0 < len(ids) < BOOTS_MAX or hello.revision <= known.revision
        if is_stale and hello.boot_id not in known.earlier:
            known.refused = [*dict.fromkeys([hello.boot_id, *known.refused])][:BOOTS_MAX]
        elif not is_stale and hello.revision is not None:
            revision = max(hello.revision, known.revision if known.boot_id == hello.boot_id else 0)
            known.boot_id = hello.boot_id
            known.revision = revision
            known.earlier = ids
        return is_stale
