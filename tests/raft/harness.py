"""A harness for one real server; the test plays all the others.

    n1 = member(1, 1, 2)                              # formed, with a log of these terms
    n1.hears(N2, append(2, prev=(3, 2)))              # one message in ...
    assert n1.says(N2) == [success(2, match=3)]       # ... and all its messages to n2 since the last call

Every write is durable at once, unless the disk is `slow`: then it waits for `fsync`. Time advances only with
`tick`, `wait`, `jump` and `later`.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from random import Random

from casty.log.notices import log_line
from casty.raft.events import (
    ChangeRequested,
    ChunkLoaded,
    Committed,
    Connected,
    Disconnected,
    Discovered,
    Event,
    LoadChunk,
    LoadEntries,
    LostData,
    Outcome,
    Outgoing,
    Passed,
    Persisted,
    Proposed,
    ReadIndex,
    Ready,
    Received,
    Restored,
    Role,
    SnapshotTaken,
    Stored,
    Ticked,
    TransferRequested,
)
from casty.raft.messages import AppendEntriesRequest, Message, Refusal
from casty.raft.node import Raft
from casty.raft.notices import Notice
from casty.raft.options import Options
from casty.raft.types import Configuration, Index, Millis, Recovered, ServerId, Snapshot, Write, base_after
from tests.raft.shorthand import CLUSTER, N1
from tests.support.snapshots import DATA, with_data


class Server:
    """A server with its disk and clock, and everything it has sent, applied and reported."""

    def __init__(self, recovered: Recovered, *, me: ServerId = N1, options: Options, seed: int = 1) -> None:
        self.raft = Raft(me, options, recovered, Random(seed), Millis(0))
        self.options = options
        self.now = 0
        self.slow = False
        self.reads_slowly = False
        self.kept = recovered
        """The durable contents of the disk."""
        self.writes: list[Write] = []
        """The writes that are not durable yet."""
        self.chunk_loads: list[LoadChunk] = []
        """The parts of snapshots that the disk has not read yet."""
        self.received = b""
        """The data of the snapshot that arrives."""
        self.outbox: list[Outgoing] = []
        self.applied: list[Committed | Stored | Restored] = []
        self.refused: list[object] = []
        self.overloaded: list[object] = []
        self.lost: list[object] = []
        self.passed: list[Passed] = []
        self.notices: list[Notice] = []
        self.lost_data: list[LostData] = []
        self.outcomes: list[Outcome] = []
        self.reads: list[ReadIndex] = []
        self.loads: list[LoadEntries] = []
        self._settle()

    # ------------------------------------------------------------------------------------------ events in

    def hears(self, sender: ServerId, *messages: Message, via: object = None) -> None:
        for message in messages:
            self.step(Received(sender, message, via))

    def proposes(self, *data: bytes) -> None:
        """The application proposes these; its data stands for each proposal."""
        for item in data:
            self.step(Proposed(item, item))

    def connects(self, *peers: ServerId, boot: bytes = b"boot 1") -> None:
        for peer in peers:
            self.step(Connected(peer, boot))

    def disconnects(self, peer: ServerId) -> None:
        self.step(Disconnected(peer))

    def discovers(self, *servers: ServerId, formed: Iterable[ServerId] = ()) -> None:
        """Exactly these servers have said hello; `formed` are those that belong to the cluster of `CLUSTER`."""
        self.step(Discovered(frozenset(servers), dict.fromkeys(formed, CLUSTER)))

    def changes(
        self,
        *,
        add: Iterable[ServerId] = (),
        learn: Iterable[ServerId] = (),
        remove: Iterable[ServerId] = (),
        timeout: int = 10_000,
    ) -> None:
        """The members are to change."""
        added, learning, removed = (frozenset(each.node_id for each in some) for some in (add, learn, remove))
        self.step(ChangeRequested("change", added, learning, removed, Millis(timeout)))

    def hands_over(self, to: ServerId | None = None) -> None:
        """Another server, or any, is to lead."""
        self.step(TransferRequested("transfer", to.node_id if to is not None else None))

    def compacts(self, snapshot: Snapshot) -> None:
        self.step(SnapshotTaken(snapshot))

    def tick(self) -> None:
        """Advances time to the server's next deadline."""
        assert self.raft.deadline is not None, "nothing is to happen by time alone"
        self.now = max(self.now, self.raft.deadline)
        self.step(Ticked())

    def later(self, ms: int) -> None:
        """Advances time without a tick."""
        self.now += ms

    def jump(self, ms: int) -> None:
        """Advances time at once, and then ticks if a deadline has passed."""
        self.later(ms)
        self.wait(0)

    def wait(self, ms: int) -> None:
        """Advances time, with a tick at each deadline of the server."""
        end = self.now + ms
        while self.raft.deadline is not None and self.raft.deadline <= end:
            self.tick()
        self.now = end

    def fsync(self, count: int | None = None) -> None:
        """Makes the oldest writes durable, or all of them."""
        done = self.writes[:count]
        if done:
            del self.writes[: len(done)]
            for write in done:
                self.kept = _written(self.kept, write)
            self.step(Persisted(done[-1].token))

    def load(self) -> None:
        """Reads the parts of snapshots that the server wants to send."""
        while self.chunk_loads:
            load = self.chunk_loads.pop(0)
            data = DATA[load.snapshot][load.offset : load.offset + load.size]
            self.step(ChunkLoaded(load, data))

    def step(self, event: Event) -> None:
        self.raft.step(event, Millis(self.now))
        self._settle()

    def restarted(self) -> Server:
        """The server after a crash and a restart: it has only what was durable."""
        return Server(self.kept, me=self.raft.me, options=self.options, seed=2)

    # ---------------------------------------------------------------------------------------- effects out

    def _settle(self) -> None:
        while ready := self.raft.ready():
            self._perform(ready)
        if not self.slow:
            self.fsync()
        if not self.reads_slowly:
            self.load()

    def _perform(self, ready: Ready) -> None:
        if ready.write is not None:
            self.writes.append(ready.write)
            self.received = received(self.received, ready.write)
        self.outbox += ready.messages
        self.applied += ready.apply
        self.refused += ready.refused
        self.overloaded += ready.overloaded
        self.lost += ready.lost
        self.passed += ready.passed
        self.notices += ready.notices
        self.lost_data += ready.lost_data
        self.outcomes += ready.outcomes
        self.reads += ready.reads
        for load in ready.loads:
            if isinstance(load, LoadChunk):
                self.chunk_loads.append(load)
            else:
                self.loads.append(load)

    # --------------------------------------------------------------------------------------- state and results

    def says(self, peer: ServerId) -> list[Message]:
        """Its messages to `peer` since the last call, without ERRORs."""
        said = [m.message for m in self.outbox if m.to == peer and not isinstance(m.message, Refusal)]
        self.outbox = [m for m in self.outbox if m.to != peer or isinstance(m.message, Refusal)]
        return said

    def objects(self) -> list[tuple[str, str]]:
        """Code and rule of each ERROR that it has sent since the last call."""
        said = [m.message for m in self.outbox if isinstance(m.message, Refusal)]
        self.outbox = [m for m in self.outbox if not isinstance(m.message, Refusal)]
        return [(error.code, error.rule) for error in said]

    def appends(self, peer: ServerId) -> list[AppendEntriesRequest]:
        """The AppendEntries requests among `says(peer)`."""
        return [message for message in self.says(peer) if isinstance(message, AppendEntriesRequest)]

    def forget(self) -> None:
        """Drops all messages so far."""
        self.outbox.clear()

    @property
    def role(self) -> Role:
        return self.raft.role

    @property
    def term(self) -> int:
        return self.raft.status().term

    @property
    def membership_state(self) -> str:
        return self.raft.status().membership_state

    @property
    def commit(self) -> int:
        return self.raft.commit_index

    @property
    def configuration(self) -> Configuration:
        """The one in force."""
        assert self.raft.configuration is not None, "it has no log"
        return self.raft.configuration

    @property
    def results(self) -> list[str]:
        """How the changes and transfers ended since the last call."""
        results = [str(outcome.result) for outcome in self.outcomes]
        self.outcomes.clear()
        return results

    @property
    def terms(self) -> tuple[int, ...]:
        """The terms of the entries in its log, after the snapshot."""
        log = self.raft.log
        return tuple(log.term_at(Index(index)) or 0 for index in range(log.base_index + 1, log.last_index + 1))

    @property
    def applied_data(self) -> list[bytes]:
        """The data of the entries that the application got."""
        done = [item for item in self.applied if isinstance(item, Committed)]
        return [entry.data for item in done for entry in item.entries]

    def snapshot_at(self, index: int) -> Snapshot:
        """A snapshot of its state after that entry."""
        last, origin = Index(index), self.raft.origin
        term = self.raft.log.term_at(last)
        assert origin is not None and term is not None
        return with_data(Snapshot(last, term, origin, self.raft.configuration_at(last)), b"state")

    def warned(self, *words: str) -> bool:
        """Whether one log line above level INFO contains all these words."""
        lines = [line.text for line in map(log_line, self.notices) if line.level > logging.INFO]
        return any(all(word in line for word in words) for line in lines)


def received(before: bytes, write: Write) -> bytes:
    """The data of the snapshot that arrives, with the chunks of one more write. It must be right at the end."""
    for chunk in write.chunks:
        before = b"" if chunk.offset == 0 else before
        assert chunk.offset == len(before), f"{chunk} comes after {len(before)} bytes"
        before += chunk.data
        assert not chunk.completes(write.snapshot) or before == DATA[chunk.snapshot]
    return before


def _written(kept: Recovered, write: Write) -> Recovered:
    """The disk's contents after one more write, as `Write` describes it."""
    if write == Write(write.token, chunks=write.chunks):
        return kept
    entries, snapshot = list(kept.entries), kept.snapshot
    base = kept.base
    if write.snapshot is not None:
        snapshot, before = write.snapshot, base.index
        base = write.base or base_after(snapshot)
        entries = entries[base.index - before :]
    if write.first_index is not None:
        entries[write.first_index - base.index - 1 :] = write.entries
    return Recovered(kept.store_id, write.hard_state or kept.hard_state, snapshot, tuple(entries), base)
