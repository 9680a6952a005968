"""Immutable server states for the exhaustive searches, with each transition computed once and cached."""

import pickle
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from enum import Enum
from io import BytesIO
from random import Random
from types import NoneType
from typing import Any, NamedTuple, override

from casty.raft.events import Connected, Discovered, Event, Persisted, Role, Ticked
from casty.raft.messages import Message, Refusal
from casty.raft.node import Raft
from casty.raft.options import Options
from casty.raft.types import ClusterId, Configuration, HardState, Millis, Recovered, ServerId, Write
from tests.simulation.core.trace import describe


class ProcessId(NamedTuple):
    """The identity of one process: its machine and its boot number on that machine."""

    machine: int
    boot: int

    def __str__(self) -> str:
        return f"{self.machine}.{self.boot}"


class Envelope(NamedTuple):
    to: ProcessId
    sender: ServerId
    origin: ProcessId
    message: Message


type KnownPeers = tuple[tuple[ServerId, ProcessId], ...]
"""The peers that a server is connected to, sorted, with at most one for each node id."""


@dataclass(frozen=True, slots=True)
class SingleServer:
    """The complete state of one server. `core` is its pickled Raft core, or None while it is down."""

    place: ProcessId
    me: ServerId
    disk: Recovered
    peers: KnownPeers
    now: int = 0
    core: bytes | None = None
    leads: int = 0
    """The term in which the server is leader, or 0 if it is not the leader."""
    configuration: Configuration | None = None
    commit: int = 0
    """The server's commit index."""


class FixedRandom(Random):
    """A `Random` with constant output. The search tries every order of events, so timeouts need not vary."""

    def __init__(self, name: bytes) -> None:
        super().__init__(0)
        self.name = name

    @override
    def randint(self, a: int, b: int) -> int:
        return a

    @override
    def randbytes(self, n: int) -> bytes:
        return self.name.rjust(n, b"-")

    @override
    def __reduce__(self) -> tuple[type[FixedRandom], tuple[bytes]]:
        return FixedRandom, (self.name,)


class StateTable:
    """A table that numbers every server state and message seen so far, and caches the transitions."""

    def __init__(self, options: Options, announced: Mapping[ServerId, ClusterId] = frozendict()) -> None:
        """Create an empty table. `announced` gives the cluster id of servers that start as members (FORM-7)."""
        self.options = options
        self._announced = announced
        self.single: list[SingleServer] = []
        self.mail: list[Envelope] = []
        self._number_of: dict[object, int] = {}
        self._mail_number_of: dict[Envelope, int] = {}
        self._descriptions: dict[int, str] = {}
        self._steps: dict[object, tuple[int, frozenset[int]]] = {}

    def boot(self, place: ProcessId, disk: Recovered, me: ServerId, peers: KnownPeers) -> int:
        """Start a server from `disk`, connected to the peers in `met`, and return the number of its state."""
        name = f"cid{place}".encode()
        raft = Raft(me, self.options, disk, FixedRandom(name), Millis(0))
        single = SingleServer(place, me, disk, peers)
        self._greet(raft, single)
        after, _ = self._settle(single, raft, synced=True)
        return after

    def down(self, number: int, disk: Recovered) -> int:
        """Return the number of the state in which this server has crashed, leaving `disk` behind."""
        single = self.single[number]
        me = ServerId(single.me.node_id, disk.store_id)
        return self._number(SingleServer(single.place, me, disk, ()))

    def meet(self, number: int, peers: KnownPeers) -> int:
        key = (number, peers)
        if key not in self._steps:
            single = replace(self.single[number], peers=peers)
            raft = _unpickle_core(single)
            self._greet(raft, single)
            self._steps[key] = self._settle(single, raft, synced=True)
        return self._steps[key][0]

    def step(self, number: int, event: Event, *, synced: bool, now: int = 0) -> tuple[int, frozenset[int]]:
        """Pass `event` to the server in state `number`, and return the numbers of its new state and messages.

        The server's clock is first advanced to at least `now`. Unless `synced` is true, its writes do not reach
        the disk.
        """
        key = (number, event, synced, now)
        if key not in self._steps:
            single = replace(self.single[number], now=max(now, self.single[number].now))
            raft = _unpickle_core(single)
            if isinstance(event, Ticked) and raft.deadline is not None:
                single = replace(single, now=max(single.now, raft.deadline))
            raft.step(event, Millis(single.now))
            self._steps[key] = self._settle(single, raft, synced=synced)
        return self._steps[key]

    def _settle(self, single: SingleServer, raft: Raft, *, synced: bool) -> tuple[int, frozenset[int]]:
        """Perform all of the core's output, or stop at the first write if `synced` is false."""
        where = dict(single.peers)
        sent = set[int]()
        disk = single.disk
        while (ready := raft.ready()) is not None:
            for outgoing in ready.messages:
                to = outgoing.via if isinstance(outgoing.via, ProcessId) else where.get(outgoing.to)
                if to is not None and not isinstance(outgoing.message, Refusal):
                    sent.add(self._mail_number(Envelope(to, single.me, single.place, outgoing.message)))
            if ready.write is None:
                continue
            if not synced:
                break
            disk = _apply_write(disk, ready.write)
            raft.step(Persisted(ready.write.token), Millis(single.now))
        after = replace(
            single,
            disk=disk,
            core=pickle.dumps(raft),
            leads=raft.status().term if raft.role is Role.LEADER else 0,
            configuration=raft.configuration,
            commit=raft.commit_index,
        )
        return self._number(after, frozen(raft)), frozenset(sent)

    def _greet(self, raft: Raft, single: SingleServer) -> None:
        """Tell the core that it has discovered and connected to each of the server's known peers."""
        clusters = {server: self._announced[server] for server, _ in single.peers if server in self._announced}
        raft.step(Discovered(frozenset({single.me, *dict(single.peers)}), clusters), Millis(single.now))
        for server, place in single.peers:
            raft.step(Connected(server, bytes(place)), Millis(single.now))

    def describe_message(self, message_id: int) -> str:
        """Describe the message with this number, for the history in a failure report."""
        if message_id not in self._descriptions:
            mail = self.mail[message_id]
            self._descriptions[message_id] = f"{mail.origin} -> {mail.to}  {describe(mail.message)}"
        return self._descriptions[message_id]

    def _mail_number(self, mail: Envelope) -> int:
        if mail not in self._mail_number_of:
            self._mail_number_of[mail] = len(self.mail)
            self.mail.append(mail)
        return self._mail_number_of[mail]

    def _number(self, single: SingleServer, core: object = None) -> int:
        """Return the number of a server state, assigning one if it is new.

        States are compared using `core`, the result of `frozen`, because equal cores can have different
        pickles.
        """
        number = self._number_of.setdefault(
            (single.place, single.peers, single.now, single.disk, core), len(self.single)
        )
        if number == len(self.single):
            self.single.append(single)
        return number


def _unpickle_core(single: SingleServer) -> Raft:
    assert single.core is not None
    raft = pickle.loads(single.core)
    assert isinstance(raft, Raft)
    return raft


def _apply_write(disk: Recovered, write: Write) -> Recovered:
    """Return the contents of `disk` after `write`, which must not contain a snapshot."""
    assert write.snapshot is None
    hard: HardState = write.hard_state or disk.hard_state
    entries = disk.entries
    if write.first_index is not None:
        entries = (*entries[: write.first_index - 1], *write.entries)
    return Recovered(disk.store_id, hard, None, entries)


def frozen(value: Any) -> object:
    """Convert a value of any type, recursively, to a hashable form that compares by content."""
    kind = type(value)
    if kind not in _FREEZING:
        _FREEZING[kind] = _freezing(kind)
    return _FREEZING[kind](value)


_FREEZING: dict[type, Callable[[Any], object]] = {}
"""The conversion function for each type, cached because a search freezes millions of values."""


def _freezing(kind: type) -> Callable[[Any], object]:
    """Return the function that converts values of type `kind` to a hashable form."""
    if kind in _PLAIN or issubclass(kind, Enum):
        return _itself
    if issubclass(kind, tuple | list | deque):
        return _frozen_items
    if issubclass(kind, set | frozenset):
        return lambda value: frozenset(_frozen_items(value))
    if issubclass(kind, dict):
        return lambda value: frozenset(_frozen_items(value.items()))
    if kind in (bytearray, array):
        return bytes
    if kind is BytesIO:
        return lambda value: value.getvalue()
    if issubclass(kind, Random):
        return lambda _: None
    if not is_dataclass(kind):
        slots: tuple[str, ...] = getattr(kind, "__slots__", ())
        return lambda value: _frozen_items([getattr(value, name) for name in slots or sorted(vars(value))])
    params: Any = getattr(kind, "__dataclass_params__", None)
    if params.frozen and params.eq:
        return _itself
    names = [field.name for field in fields(kind)]
    return lambda value: _frozen_items([getattr(value, name) for name in names])


_PLAIN = frozenset({NoneType, bool, int, str, bytes})


def _itself(value: Any) -> object:
    return value


def _frozen_items(items: Iterable[Any]) -> tuple[object, ...]:
    return tuple([item if type(item) in _PLAIN else frozen(item) for item in items])
