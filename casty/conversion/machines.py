"""Splits an old snapshot and log by state machine, and applies the writes of `$replicas`.

A command or snapshot may begin with a header: 0xc1, a length of four bytes, and a msgpack array. Without one,
all of it belongs to the apply callback.
"""

from itertools import chain
from typing import Any, Final, NamedTuple

from casty.base.sorted_map import SortedMap
from casty.conversion.files import FIRST_WITH_MACHINES, OldData
from casty.conversion.sessions import Sessions
from casty.raft.types import EntryKind, Index, Term
from casty.raft_host.entries import MARK
from casty.replicated.store.keys import version_of
from casty.replicated.store.state_machine import REVISION_BYTES
from casty.serialization.packing import read_values, unpack

CALLBACK: Final = ""
_REPLICAS: Final = "$replicas"
_RETIRED: Final = "$retired:"
_NO_HEADER: Final = (0, CALLBACK, 0, 0, 0, 0)


class Command(NamedTuple):
    """A command that took effect."""

    log_index: Index
    term: Term
    data: bytes


class Machines:
    """The old state machines, as far as they can be brought up to date without the application's code."""

    def __init__(self, old: OldData) -> None:
        self.states: dict[str, bytes] = {}
        """The snapshot's state of the apply callback, and of each of the application's state machines."""
        self.commands: dict[str, list[Command]] = {}
        """Their commands after the snapshot."""
        self.replicas = SortedMap()
        """The map of `$replicas` at the end of the log."""
        self.sessions = Sessions()
        self._ignored = {"$leases", "$results"}
        if old.state is not None and old.format >= FIRST_WITH_MACHINES:
            self._load(old.state)
        elif old.state is not None:  # the callback's state may begin with 0xc1 by chance
            self.states[CALLBACK] = old.state
        for index, entry in enumerate(old.log, old.snapshot.last_included_index + 1):
            if entry.kind is EntryKind.COMMAND:
                self._apply(Index(index), entry.term, entry.data)

    def _load(self, snapshot: bytes) -> None:
        header, data = _split(snapshot)
        time, sessions, sizes = header or (0, None, [(CALLBACK, len(data))])
        self.sessions = Sessions(time, sessions)
        offset = 0
        for name, size in sizes:
            state = data[offset : offset + size]
            offset += size
            if name == _REPLICAS:
                items = list(chain.from_iterable(read_values([state])))
                self.replicas.update(dict(zip(items[::2], items[1::2], strict=True)))
            elif name.startswith(_RETIRED):  # the application has deleted this state machine
                self._ignored.add(name.removeprefix(_RETIRED))
            elif name not in self._ignored:
                self.states[name] = state

    def _apply(self, index: Index, term: Term, entry: bytes) -> None:
        header, data = _split(entry)
        time, name, session, sequence, _, after = header or _NO_HEADER
        if name == "$recovered":  # `casty recover` of 0.2 wrapped each command, to keep its index
            self._apply(Index(int.from_bytes(data[:8])), term, data[8:])
            return
        self.sessions.time = max(self.sessions.time, time)
        if name == "$sessions":
            self.sessions.open(index, unpack(data))
        elif session and not self.sessions.admit(session, sequence, after):
            return
        elif name == _REPLICAS:
            self._apply_transactions(unpack(data))
        elif name not in self._ignored:
            self.commands.setdefault(name, []).append(Command(index, term, data))

    def _apply_transactions(self, transactions: Any) -> None:
        """Apply each transaction whose message is still due, and whose actor is as the leader read it."""
        data = self.replicas
        for origin, actor, version_read, record, writes, *_ in transactions:
            has_conflict = version_read != version_of(data.get(actor))
            match origin:
                case [session, sequence, _, after]:
                    takes_effect = self.sessions.admit(session, sequence, after, has_conflict=has_conflict)
                case [prefix, key]:  # a timer or an outbox message, which must be the next in its queue
                    takes_effect = not has_conflict and data.first(prefix) == key
                case _:
                    takes_effect = not has_conflict
            if takes_effect:
                self._write(actor, record, writes)

    def _write(self, actor: bytes, record: bytes | None, writes: Any) -> None:
        data = self.replicas
        if record is not None:
            if len(record) == REVISION_BYTES:  # the attributes have not changed
                record += (data.get(actor) or b"")[REVISION_BYTES:]
            data.set(actor, record or None)
        for key, *rest in writes:
            match rest:
                case [None, stop]:
                    data.delete(key, stop)
                case [value]:
                    data.set(key, value)
                case _:
                    data.set(key, None)


def _split(data: bytes) -> tuple[Any, bytes]:
    """Return the header, or None if there is none, and the data after it."""
    if data[:1] != MARK:
        return None, data
    end = 5 + int.from_bytes(data[1:5])
    return unpack(data[5:end]), data[end:]
