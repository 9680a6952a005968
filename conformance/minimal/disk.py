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
HEAD_SIZE: Final = 12  # the three 32-bit numbers that start a record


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
        if node_id and node_id != self.server.node_id:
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
                end = self.load(file.read())
            os.ftruncate(self.file, end)  # a record appended after a torn one could never be read
            # Unless the directories are synced too, a power cut can lose the whole file (PERSIST-6).
            for name in (directory, os.path.join(directory, os.pardir)):
                handle = os.open(name, os.O_RDONLY)
                os.fsync(handle)
                os.close(handle)
        except OSError as error:
            die(78, f"{path} is in use or cannot be used: {error}")

    def load(self, data: bytes) -> int:
        """Apply all records in the journal `data`, and return the offset after the last complete one."""
        at = 0
        while at + HEAD_SIZE <= len(data):
            size, checksum, head_checksum = struct.unpack_from(">III", data, at)
            body = data[at + HEAD_SIZE : at + HEAD_SIZE + size]
            is_head_valid = zlib.crc32(data[at : at + 8]) == head_checksum
            is_cut_short = is_head_valid and len(body) < size
            is_rest_zeros = not any(memoryview(data)[at:])
            if is_cut_short or is_rest_zeros:
                break
            # Skipping a damaged record could forget a vote or an acknowledged entry.
            if not is_head_valid or zlib.crc32(body) != checksum:
                die(78, f"{self.path} is damaged at byte {at}: restore it, or delete it to join as a new node")
            self.revision += 1
            self.apply(parse("record", decode(body)))
            at += HEAD_SIZE + size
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
                # A retry is unsafe: after a failed fsync, the kernel may drop the data and report success.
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
            self.vote = record.vote  # a vote is valid for one term, so the two change together
        if record.entries is not None:  # they replace everything after an index
            self.log[record.after :] = record.entries
            # A configuration that is removed from the log no longer applies (thesis §4.1).
            self.configurations = {
                index: known for index, known in self.configurations.items() if index <= record.after
            }
            for index, entry in enumerate(record.entries, record.after + 1):
                if entry.kind == "members":
                    self.configurations[index] = read_configuration(entry.data)
        if record.directories:
            self.directories = {known.server: known for known in record.directories}

    def is_stale_directory(self, server: Server, hello: Struct) -> bool:
        """Return whether a peer's hello shows that its data directory was rolled back (HELLO-11)."""
        known = self.directories.get(server)
        if known is None:
            return False
        boots: list[tuple[bytes, int]] = hello.boots or []
        ids = [boot_id for boot_id, _ in boots]
        if any(boot_id in known.refused for boot_id in (hello.boot_id, *ids)):
            return True
        if hello.revision is None or known.boot_id in (b"", hello.boot_id):  # there is nothing to compare
            return False
        if known.boot_id in ids[1:]:  # the next start shows where the copy was made
            _, next_start_revision = boots[ids.index(known.boot_id) - 1]
            return bool(next_start_revision <= known.revision)
        is_history_complete = 0 < len(ids) < BOOTS_MAX  # so it should have listed the known start
        return is_history_complete or bool(hello.revision <= known.revision)

    def remember_hello(self, server: Server, hello: Struct, is_stale: bool) -> None:
        """Remember a peer's hello, to compare later ones with it. The next write makes this durable."""
        known = self.directories.setdefault(server, new_directory_record(server, []))
        if is_stale and hello.boot_id not in known.earlier:
            without_duplicates = dict.fromkeys([hello.boot_id, *known.refused])
            known.refused = list(without_duplicates)[:BOOTS_MAX]
        elif not is_stale and hello.revision is not None:
            is_same_boot = known.boot_id == hello.boot_id
            known.revision = max(known.revision, hello.revision) if is_same_boot else hello.revision
            known.boot_id = hello.boot_id
            boots: list[tuple[bytes, int]] = hello.boots or []
            known.earlier = [boot_id for boot_id, _ in boots]
