"""Long random write sequences on every storage backend, compared with a simple model (STORE-2)."""

from random import Random

from casty.raft.log import Log, size_of
from casty.raft.types import EntryKind, Index, Recovered, Write
from casty.storage.api import Storage
from casty.storage.memory import MemoryStorage
from tests.storage.histories import StorageModel, model_after, next_write
from tests.storage.stores import Machine, loaded
from tests.support import seeds
from tests.support.snapshots import save


def next_batch(random: Random, model: StorageModel) -> list[Write]:
    """Return one to four random writes, and apply them to `model`."""
    batch: list[Write] = []
    for _ in range(random.choice((1, 1, 1, 2, 4))):
        batch.append(next_write(random, model))
        model.add(batch[-1])
    return batch


def read_some(random: Random, store: Storage, model: StorageModel) -> None:
    """Read entries from a random index, and check the result against the contract of `Storage.read_entries`."""
    first, bytes_max = random.randint(1, model.last_index + 1), random.choice((1, 500, 1 << 20))
    entries = store.read_entries(Index(first), bytes_max)
    assert list(entries) == [model.log[first + place] for place in range(len(entries))]
    is_last = first + len(entries) > model.last_index
    assert is_last or first not in model.log or sum(map(size_of, entries)) >= bytes_max


def require_summary(recovered: Recovered, model: StorageModel) -> None:
    """Assert that `recovered` gives the Raft core a correct summary of the entries that were left on disk."""
    base = recovered.base
    log = Log(recovered.entries, base_index=base.index, base_term=base.term, older=recovered.older)
    assert [log.term_at(Index(index)) for index in sorted(model.log)] == [
        model.log[index].term for index in sorted(model.log)
    ]
    assert (recovered.last_index, recovered.entries) == (
        model.last_index,
        tuple(model.log[index] for index in range(log.memory_base + 1, model.last_index + 1)),
    )
    if recovered.older is not None:
        left = {index: each for index, each in model.log.items() if model.covered < index <= log.memory_base}
        members = {index: each for index, each in left.items() if each.kind is EntryKind.MEMBERS}
        assert {index: each for index, each in recovered.older.members if index > model.covered} == members


@seeds(5)
def test_a_store_reads_every_entry_again(machine: Machine, seed: int) -> None:
    """[STORE-22] [STORE-23] Any entry can be read back after random writes, even if the start left most of the
    log on disk.
    """
    random = Random(seed)
    model = StorageModel()
    store = loaded(machine)
    for _ in range(80):
        store.write(next_batch(random, model))
        for _ in range(3):
            read_some(random, store, model)
        if random.random() < 0.15:
            store.close()
            store = machine.open()
            require_summary(store.load(random.choice((1, 1000, 5000))), model)
    store.close()


@seeds(5)
def test_storage_matches_a_naive_model(machine: Machine, seed: int) -> None:
    """[STORE-2] [STORE-13] After a random sequence of writes, the storage recovers the state that a simple
    in-memory model predicts.
    """
    random = Random(seed)
    model = StorageModel()
    store = loaded(machine)
    for _ in range(80):
        batch = next_batch(random, model)
        if random.random() < 0.5:
            for write in batch:
                if write.snapshot is not None:
                    save(store, write.snapshot)
        store.write(batch)
        if random.random() < 0.15:
            store.close()
            store = machine.open()
            recovered = store.load()
            assert recovered == model.recovered(recovered.store_id)
    store.close()


@seeds(5)
def test_memory_disk_keeps_a_prefix_of_unsynced_writes(seed: int) -> None:
    """[STORE-15] A simulated crash keeps all synced writes, and exactly as many staged ones as the caller
    specifies.
    """
    random = Random(seed)
    durable: list[Write] = []
    store = MemoryStorage(random)
    recovered: Recovered = store.load()
    for _ in range(60):
        staged: list[Write] = []
        for _ in range(random.randrange(4)):
            batch = next_batch(random, model_after(*durable, *staged))
            store.stage(batch)
            staged += batch
        if random.random() < 0.5:
            store.sync()
            durable += staged
        else:
            kept = random.randint(0, len(staged))
            store.crash(kept)
            durable += staged[:kept]
            recovered = store.load()
            assert recovered == model_after(*durable).recovered(recovered.store_id)
