"""`Applier` against a model: the store, the callback's state and each snapshot must match a log prefix."""

import asyncio
import pickle
from collections import Counter
from functools import partial
from random import Random

import pytest

from casty import CastyError, CommitUncertainError, NotExecutedError, testing
from casty.raft.events import Committed, Stored
from casty.raft.types import Entry, Index
from casty.raft_host.apply import backlog
from casty.raft_host.apply.backlog import Proposal
from casty.raft_host.apply.snapshot_format import SnapshotData
from casty.replicated.store.state_machine import Batch, Store
from casty.types import LogPosition
from tests.raft_host.appliers import Bench, batch, bench, entry_of, states_in
from tests.support import seeds

STEPS = 60
RUNS = 25


def numbers_in(store: Store) -> list[int]:
    return [int.from_bytes(key) for key, _ in store.data.items(b"", b"\xff")]


class Model:
    """A model of the log, in which a command's value and a batch's revision equal the entry's index."""

    def __init__(self) -> None:
        self.commands: list[int | Batch | None] = []
        self.effective = [0]
        """The revisions that the store goes through, in order."""

    def extend(self, random: Random, share_of_values: float) -> range:
        """Append random entries, including batches with a wrong predecessor, and return their indexes."""
        first = len(self.commands) + 1
        indexes = range(first, first + random.choice((1, 1, 2, 9)))
        for index in indexes:
            if random.random() < share_of_values:
                self.commands.append(index)
            elif random.random() < 0.2:
                self.commands.append(random.choice((None, batch(index, index))))
            else:
                self.commands.append(batch(self.effective[-1], index))
                self.effective.append(index)
        return indexes

    def entries(self, indexes: range) -> tuple[Entry, ...]:
        return tuple(entry_of(self.commands[index - 1]) for index in indexes)

    def values(self, last: int) -> list[int]:
        return [command for command in self.commands[:last] if isinstance(command, int)]

    def batches(self, last: int) -> list[int]:
        return [index for index in self.effective[1:] if index <= last]

    def snapshot(self) -> bytes:
        """Return the snapshot that a leader would take of the whole log."""
        store = Store()
        for command in self.commands:
            if isinstance(command, Batch):
                store.apply(command.encode())
        values = self.values(len(self.commands))
        return SnapshotData(store.snapshot(), pickle.dumps(values) if values else None).whole()


class Walk:
    """A random driver for an applier with a slow disk and slow callbacks."""

    def __init__(self, random: Random, b: Bench, covered: Counter[str]) -> None:
        self.random = random
        self.b = b
        self.covered = covered
        self.model = Model()
        self.share_of_values = random.choice((0.0, 0.05, 0.5))
        self.state: list[int] = []
        self.outcomes: dict[int, list[CastyError | None]] = {}
        self.snapshots: list[asyncio.Future[bool]] = []
        self.discarded = 0
        """The highest index that compaction has removed from the disk."""

    async def pause(self) -> None:
        if seconds := self.random.choice((0, 0, 0.001, 0.05)):
            await asyncio.sleep(seconds)

    async def read(self, first: Index, bytes_max: int) -> tuple[Entry, ...]:
        await self.pause()
        if first <= self.discarded:
            self.covered["entries that a snapshot has replaced"] += 1
            return ()
        self.covered["entries from the disk"] += 1
        return self.model.entries(range(first, min(first + 5, len(self.model.commands) + 1)))

    async def apply(self, command: int, at: LogPosition) -> None:
        assert at.index == command <= self.b.applier.in_store.value
        await self.pause()
        self.state.append(command)

    async def create(self) -> bytes:
        await self.pause()
        return pickle.dumps(self.state)

    async def restore(self, data: bytes) -> None:
        await self.pause()
        self.state = pickle.loads(data)

    def set_callbacks(self) -> None:
        self.b.applier.set_snapshot_callbacks(self.create, self.restore, chunks=False)
        self.b.applier.set_apply_callback(self.apply)

    def commit(self) -> None:
        indexes = self.model.extend(self.random, self.share_of_values)
        proposals: dict[Index, object] = {}
        for index in indexes if self.random.random() < 0.3 else ():
            if self.model.commands[index - 1] is not None:
                self.outcomes[index] = []
                proposals[Index(index)] = Proposal(self.outcomes[index].append)
        self.b.applier.submit(Committed(Index(indexes[0]), self.model.entries(indexes), proposals))

    def store(self) -> None:
        indexes = self.model.extend(self.random, self.share_of_values)
        self.b.applier.submit(Stored(Index(indexes[0]), Index(indexes[-1])))

    async def install(self) -> None:
        """Install a leader's snapshot, discarding the log some time before the applier receives it."""
        self.discarded = self.model.extend(self.random, self.share_of_values)[-1]
        await self.pause()
        self.b.restored(self.discarded, self.model.snapshot())

    def request_snapshot(self) -> None:
        applier = self.b.applier
        if applier.missing is None:
            self.covered["a snapshot while the callback is behind"] += (
                applier.last_applied < applier.in_store.value
            )
            self.snapshots.append(applier.snapshotter.create())

    def check(self) -> None:
        applier, model = self.b.applier, self.model
        assert self.b.fatal == []
        assert applier.last_applied <= applier.in_store.value
        assert numbers_in(self.b.map) == model.batches(applier.in_store.value)
        assert self.state == model.values(applier.last_applied)

    async def run(self) -> None:
        applier, random = self.b.applier, self.random
        applier.activate()
        callbacks_at = random.choice((0, 0, 20, STEPS))
        for step in range(STEPS):
            if step == callbacks_at:
                self.set_callbacks()
            if random.random() < 0.05:
                await self.install()
            random.choice((self.commit, self.commit, self.commit, self.store, self.request_snapshot))()
            await self.pause()
            self.check()
        last = Index(len(self.model.commands))
        await applier.in_store.reached(last)  # ACTOR-74: also without the callback
        self.set_callbacks()
        await applier.applied(last)
        for outcome in await asyncio.gather(*self.snapshots, return_exceptions=True):
            assert isinstance(outcome, bool) or "cannot take a snapshot on this node" in str(outcome)
        await applier.snapshotter.create()
        self.check()
        self.check_snapshots()
        self.check_outcomes()
        assert applier.unrestored == []

    def check_snapshots(self) -> None:
        for index, data in self.b.saved:
            store, state = states_in(data)
            assert numbers_in(store) == self.model.batches(index)
            assert (pickle.loads(state) if state else []) == self.model.values(index)

    def check_outcomes(self) -> None:
        for index, (outcome,) in self.outcomes.items():
            if isinstance(outcome, CommitUncertainError):
                assert index < self.discarded
            elif index in self.state or index in self.model.effective:
                assert outcome is None
            else:
                assert isinstance(outcome, NotExecutedError)


async def walk(random: Random, covered: Counter[str]) -> None:
    async def read(first: Index, bytes_max: int) -> tuple[Entry, ...]:
        return await made.read(first, bytes_max)

    async with bench(snapshot_every=random.choice((None, 15)), read=read) as b:
        made = Walk(random, b, covered)
        await made.run()


@pytest.mark.extended
@seeds(8)
@pytest.mark.slow_except("0", "1")
def test_store_callback_state_and_snapshots_match_a_model_of_the_log(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """COMMIT-3, STORE-23, SNAP-6, REQUEST-5, ACTOR-74."""
    monkeypatch.setattr(backlog, "MEMORY_BYTES_MAX", 200)
    monkeypatch.setattr(backlog, "PART_ENTRIES", 4)
    covered = Counter[str]()
    for number in range(seed * RUNS, (seed + 1) * RUNS):
        testing.run(partial(walk, Random(number), covered), seed=number, timeout=600)
    assert len(+covered) == 3, covered
