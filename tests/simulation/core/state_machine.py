"""The replicated state machine of the simulation: a digest of every command, in order."""

from zlib import crc32

from casty.raft.types import Entry, EntryKind


class StateMachine:
    """A state machine that counts its commands and keeps a running checksum of them, for comparing replicas."""

    __slots__ = ("applied", "commands", "digest")

    def __init__(self) -> None:
        self.applied = 0
        self.commands = 0
        self.digest = 0

    def apply(self, index: int, entry: Entry) -> None:
        self.applied = index
        if entry.kind is EntryKind.COMMAND:
            self.commands += 1
            self.digest = crc32(entry.data, self.digest)

    def serialize(self, padding: int) -> bytes:
        """Return the state as snapshot data, with up to `padding` extra bytes so that it can span several
        chunks.

        The amount of padding depends only on the applied index, so equal states give equal snapshots.
        """
        head = f"{self.applied} {self.commands} {self.digest} ".encode()
        return head + b"." * (self.applied * 37 % padding if padding else 0)

    def restore(self, data: bytes) -> None:
        applied, commands, digest, _ = data.split(b" ")
        self.applied = int(applied)
        self.commands = int(commands)
        self.digest = int(digest)
