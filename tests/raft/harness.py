"""A harness for one real Raft core, in which the test plays all the other servers.

    n1 = member(1, 1, 2)                            # a member whose log entries have these terms
    n1.receives(N2, append(2, prev=(3, 2)))         # deliver one message from n2
    assert n1.sent_to(N2) == [success(2, match=3)]  # take all messages to n2 since the last call

Writes are durable immediately, unless `slow` is set, in which case they wait for `fsync`. Time advances only
through `tick`, `wait`, `jump` and `later`.
"""

import logging
from collections.abc import Iterable
from random import Random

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
from casty.raft_host.notices import log_line
from tests.raft.shorthand import CLUSTER, N1
from tests.support.snapshots import DATA, with_data


class Server:
    """A Raft core with a fake disk and clock, which records everything that it sends, applies and reports."""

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
        """The pending requests to read snapshot chunks from disk."""
        self.received = b""
        """The data written so far for the incoming snapshot."""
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

    def receives(self, sender: ServerId, *messages: Message, via: object = None) -> None:
        for message in messages:
            self.step(Received(sender, message, via))

    def proposes(self, *data: bytes) -> None:
        """Propose one command for each item. The data also serves as the proposal's key."""
        for item in data:
            self.step(Proposed(item, item))

    def connects(self, *peers: ServerId, boot: bytes = b"boot 1") -> None:
        for peer in peers:
            self.step(Connected(peer, boot))

    def disconnects(self, peer: ServerId) -> None:
        self.step(Disconnected(peer))

    def discovers(self, *servers: ServerId, formed: Iterable[ServerId] = ()) -> None:
        """Report exactly these servers as discovered, of which those in `formed` have announced the id
        `CLUSTER`.
        """
        self.step(Discovered(frozenset(servers), dict.fromkeys(formed, CLUSTER)))

    def changes(
        self,
        *,
        add: Iterable[ServerId] = (),
        learn: Iterable[ServerId] = (),
        remove: Iterable[ServerId] = (),
        timeout: int = 10_000,
    ) -> None:
        """Request a membership change that adds voters, adds learners or removes servers."""
        added, learning, removed = (frozenset(each.node_id for each in some) for some in (add, learn, remove))
        self.step(ChangeRequested("change", added, learning, removed, Millis(timeout)))

    def transfers_leadership(self, to: ServerId | None = None) -> None:
        """Request a leadership transfer to `to`, or by default to any voter."""
        self.step(TransferRequested("transfer", to.node_id if to is not None else None))

    def compacts(self, snapshot: Snapshot) -> None:
        self.step(SnapshotTaken(snapshot))

    def tick(self) -> None:
        """Advance the clock to the server's next deadline, and fire its timer."""
        assert self.raft.deadline is not None, "the server has no deadline to advance to"
        self.now = max(self.now, self.raft.deadline)
        self.step(Ticked())

    def later(self, ms: int) -> None:
        """Advance the clock by `ms` without firing the server's timer."""
        self.now += ms

    def jump(self, ms: int) -> None:
        """Advance the clock by `ms` in one step, and then fire the timer if a deadline has passed."""
        self.later(ms)
        self.wait(0)

    def wait(self, ms: int) -> None:
        """Advance the clock by `ms`, firing the timer at each deadline along the way."""
        end = self.now + ms
        while self.raft.deadline is not None and self.raft.deadline <= end:
            self.tick()
        self.now = end

    def fsync(self, count: int | None = None) -> None:
        """Make the oldest `count` pending writes durable, or by default all of them."""
        done = self.writes[:count]
        if done:
            del self.writes[: len(done)]
            for write in done:
                self.kept = _written(self.kept, write)
            self.step(Persisted(done[-1].token))

    def load(self) -> None:
        """Complete all pending reads of snapshot chunks."""
        while self.chunk_loads:
            load = self.chunk_loads.pop(0)
            data = DATA[load.snapshot][load.offset : load.offset + load.size]
            self.step(ChunkLoaded(load, data))

    def step(self, event: Event) -> None:
        self.raft.step(event, Millis(self.now))
        self._settle()

    def restarted(self) -> Server:
        """Return a new `Server` that starts from this one's durable state, as after a crash."""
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
        self.refused += ready.refused_not_leader
        self.overloaded += ready.refused_overloaded
        self.lost += ready.uncertain_proposals
        self.passed += ready.passed_barriers
        self.notices += ready.notices
        self.lost_data += ready.stale_members
        self.outcomes += ready.outcomes
        self.reads += ready.read_indexes
        for load in ready.storage_reads:
            if isinstance(load, LoadChunk):
                self.chunk_loads.append(load)
            else:
                self.loads.append(load)

    # --------------------------------------------------------------------------------------- state and results

    def sent_to(self, peer: ServerId) -> list[Message]:
        """Remove and return the messages sent to `peer`, except ERROR messages."""
        said = [m.message for m in self.outbox if m.to == peer and not isinstance(m.message, Refusal)]
        self.outbox = [m for m in self.outbox if m.to != peer or isinstance(m.message, Refusal)]
        return said

    def sent_errors(self) -> list[tuple[str, str]]:
        """Remove the ERROR messages from the outbox, and return the code and rule id of each."""
        said = [m.message for m in self.outbox if isinstance(m.message, Refusal)]
        self.outbox = [m for m in self.outbox if not isinstance(m.message, Refusal)]
        return [(error.code, error.rule) for error in said]

    def appends(self, peer: ServerId) -> list[AppendEntriesRequest]:
        """Remove the messages sent to `peer`, and return the AppendEntries requests among them."""
        return [message for message in self.sent_to(peer) if isinstance(message, AppendEntriesRequest)]

    def clear_outbox(self) -> None:
        """Discard all messages sent so far."""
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
        """The configuration in force. The server must have a log."""
        assert self.raft.configuration is not None, "the server has no log"
        return self.raft.configuration

    @property
    def results(self) -> list[str]:
        """The results of membership changes and leadership transfers. Reading this property clears them."""
        results = [str(outcome.result) for outcome in self.outcomes]
        self.outcomes.clear()
        return results

    @property
    def terms(self) -> tuple[int, ...]:
        """The term of each entry that the log retains."""
        log = self.raft.log
        return tuple(log.term_at(Index(index)) or 0 for index in range(log.base_index + 1, log.last_index + 1))

    @property
    def applied_data(self) -> list[bytes]:
        """The data of every committed entry that was delivered from memory to the state machine."""
        done = [item for item in self.applied if isinstance(item, Committed)]
        return [entry.data for item in done for entry in item.entries]

    def snapshot_at(self, index: int) -> Snapshot:
        """Return a snapshot of this server's log up to `index`, with placeholder data."""
        last = Index(index)
        origin = self.raft.origin
        term = self.raft.log.term_at(last)
        assert origin is not None and term is not None
        return with_data(Snapshot(last, term, origin, self.raft.configuration_at(last)), b"state")

    def warned(self, *words: str) -> bool:
        """Return whether the server has logged a warning or error that contains all of these words."""
        lines = [line.text for line in map(log_line, self.notices) if line.level > logging.INFO]
        return any(all(word in line for word in words) for line in lines)


def received(before: bytes, write: Write) -> bytes:
    """Append a write's chunks to the incoming snapshot data `before`, and return the result.

    This asserts that the chunks are contiguous, and that a completed snapshot has the expected data.
    """
    for chunk in write.chunks:
        before = b"" if chunk.offset == 0 else before
        assert chunk.offset == len(before), f"{chunk} comes after {len(before)} bytes"
        before += chunk.data
        assert not chunk.completes(write.snapshot) or before == DATA[chunk.snapshot]
    return before


def _written(kept: Recovered, write: Write) -> Recovered:
    """Return the contents of a disk after applying `write` to it."""
    if write == Write(write.token, chunks=write.chunks):
        return kept
    entries = list(kept.entries)
    snapshot = kept.snapshot
    base = kept.base
    if write.snapshot is not None:
        snapshot = write.snapshot
        before = base.index
        base = write.base or base_after(snapshot)
        entries = entries[base.index - before :]
    if write.first_index is not None:
        entries[write.first_index - base.index - 1 :] = write.entries
    return Recovered(kept.store_id, write.hard_state or kept.hard_state, snapshot, tuple(entries), base)
