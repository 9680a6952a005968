"""The committed log of each cluster in a simulation, and the state that every prefix of it produces."""

import json
from collections.abc import Iterable
from typing import NamedTuple

from casty.raft.types import Entry, EntryKind, Index
from casty.raft_host.apply.snapshot_format import read_chunks, read_contents
from casty.raft_host.entries import is_batch, value_of
from casty.replicated.store.pauses import batch_of_restore
from casty.replicated.store.state_machine import Batch, Store


class State(NamedTuple):
    """The replicated data that results from a snapshot and a log, in a form that can be compared.

    The first three fields describe the key-value store of the replicated actors. The others describe the
    commands that went to the application's own state machine, its apply callback.
    """

    revision: bytes
    time: int
    pairs: tuple[tuple[bytes, bytes], ...]
    command_count: int
    """The number of commands that the apply callback has received."""
    last_command: int
    """The index that the apply callback received with its last command."""

    def __str__(self) -> str:
        store = f"revision {self.revision.hex()} at {self.time} with {len(self.pairs)} keys"
        return f"{store}, and {self.command_count} commands up to {self.last_command}"


def replay(snapshot_data: bytes, log: Iterable[tuple[int, Entry]], *, pauses: bool = False) -> State:
    """Return the state that results from loading a snapshot and applying the (index, entry) pairs in `log`.

    With `pauses`, also make the write with which a restore from a backup pauses timers, jobs and other
    background work.
    """

    def read(offset: int, size: int) -> bytes:
        return snapshot_data[offset : offset + size]

    store = Store()
    count = 0
    last = 0
    if snapshot_data:
        contents = read_contents(read, len(snapshot_data))
        store.load(read_chunks(read, *contents.store))()
        if contents.callback is not None and contents.callback.size:
            last, numbers = json.loads(read(*contents.callback))
            count = len(numbers)
    for index, entry in log:
        if is_batch(entry):
            store.apply(entry.data)
        elif entry.kind is EntryKind.COMMAND:
            last, _, _ = value_of(Index(index), entry)
            count += 1
    if pauses and (pause := batch_of_restore(store.revision, store.time)) is not None:
        store.apply(pause.encode())
    return State(store.revision, store.time, tuple(store.data.items(b"", b"\xff")), count, last)


class CommittedHistory:
    """The log entries that one simulated cluster has committed, by index.

    A cluster that starts from a restore or from a copied data directory gets a history of its own.
    """

    def __init__(self, name: str, snapshot_data: bytes = b"") -> None:
        self.name = name
        self.entries: dict[int, Entry] = {}
        self._snapshot_data = snapshot_data

    def copy(self, name: str) -> CommittedHistory:
        """Return an independent copy of this history, with the given name."""
        other = CommittedHistory(name, self._snapshot_data)
        other.entries = dict(self.entries)
        return other

    @property
    def last_index(self) -> int:
        return max(self.entries, default=0)

    @property
    def last_command(self) -> int:
        """The index of the last log entry that holds actors' writes or an application's command, or 0."""
        return max((at for at, entry in self.entries.items() if entry.kind is EntryKind.COMMAND), default=0)

    def agrees_with(self, other: CommittedHistory, last: int) -> bool:
        """Return whether both histories reach index `last`, and have the same entries up to it.

        A history always agrees with itself.
        """
        if other is self:
            return True
        own = {index: entry for index, entry in self.entries.items() if index <= last}
        return last in own and own == {index: entry for index, entry in other.entries.items() if index <= last}

    def change_times(self) -> dict[int, int]:
        """Map the index of each log entry that changed the actors' data to its time in Unix milliseconds."""
        revision = replay(self._snapshot_data, ()).revision
        times: dict[int, int] = {}
        for index, entry in sorted(self.entries.items()):
            if is_batch(entry) and (batch := Batch.decode(entry.data)).previous == revision:
                revision = batch.revision
                times[index] = batch.time
        return times

    def has_undated_commands(self, time: int, after: int = 0) -> bool:
        """Return whether it is ambiguous which entries a restore to `time`, in Unix milliseconds, includes.

        Actors' writes have timestamps, but the application's own commands do not. The result is true if such a
        command, beyond index `after`, lies between the last write up to `time` and the next write.
        """
        last = self.index_at(time)
        start = max([after, *(index for index in self.change_times() if index <= last)])
        between = (entry for index, entry in self.entries.items() if start < index <= last)
        return any(entry.kind is EntryKind.COMMAND and not is_batch(entry) for entry in between)

    def index_at(self, time: int) -> int:
        """Return the log index at which a restore to `time`, in Unix milliseconds, must end.

        That is the index just before the first write to actors after `time`, or the last index if there is
        none.
        """
        later = (index for index, batch_time in self.change_times().items() if batch_time > time)
        return min(later, default=self.last_index + 1) - 1

    def restored_state(self, last: int) -> State:
        """Return the state that a restore of the entries up to index `last` must produce."""
        log = sorted((index, entry) for index, entry in self.entries.items() if index <= last)
        return replay(self._snapshot_data, log, pauses=True)
