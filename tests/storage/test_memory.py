"""`MemoryStorage`: simulated power cuts, failed syncs and lost disks (STORE-15)."""

from random import Random

import pytest

from casty.errors import StorageError
from casty.raft.types import Recovered, Write
from casty.storage.memory import MemoryStorage
from tests.storage.histories import append, commands, hard_state, model_after, snapshot
from tests.support.snapshots import save


def memory_store() -> MemoryStorage:
    store = MemoryStorage(Random(1))
    store.load()
    return store


STAGED = [append(1, *commands(2)), hard_state(3), append(2)]


def test_process_exit_loses_no_staged_data() -> None:
    """[STORE-15] The next process finds the staged writes, and loading makes them durable."""
    store = memory_store()
    store.stage(STAGED)
    recovered = store.load()
    assert recovered == model_after(*STAGED).recovered(recovered.store_id)
    store.crash()
    assert store.load() == recovered


@pytest.mark.parametrize("kept", [0, 2])
def test_a_failed_sync_may_have_kept_what_was_staged(kept: int) -> None:
    """[STORE-15] After a failed sync the storage refuses all work, and the simulation chooses which writes
    survive.
    """
    store = memory_store()
    store.stage(STAGED)
    store.fail_next_sync()
    with pytest.raises(StorageError, match="the sync failed"):
        store.sync()
    with pytest.raises(StorageError, match="was not performed"):
        store.stage(STAGED)
    with pytest.raises(StorageError, match="was not performed"):
        store.sync()
    store.crash(kept)
    recovered = store.load()
    assert recovered == model_after(*STAGED[:kept]).recovered(recovered.store_id)


def test_saving_an_older_snapshot_again_keeps_a_newer_staged_one() -> None:
    """[STORE-13] Saving an older snapshot again does not discard a newer one whose write has not been
    synced yet.
    """
    store = memory_store()
    store.write([append(1, *commands(5))])
    older, newer = snapshot(2, b"older"), snapshot(4, b"newer")
    for each in (older, newer):
        save(store, each)
        store.stage([Write(0, snapshot=each)])
    save(store, older)
    store.sync()
    assert store.load().snapshot == newer
    assert store.read_chunk(newer, 0, 5) == b"newer"


def test_crashed_storage_must_be_loaded_before_use() -> None:
    """STORE-15."""
    store = memory_store()
    store.crash()
    with pytest.raises(StorageError, match="the power was cut"):
        save(store, snapshot(1))
    store.load()
    save(store, snapshot(1))


def test_lost_disk_gets_a_new_storage_id() -> None:
    """[STORE-15] The new storage id comes from the given random generator, so a seed reproduces it."""
    ids = [_ids_of_two_disks(MemoryStorage(Random(seed))) for seed in (1, 1, 2)]
    assert ids[0] == ids[1]
    assert len({*ids[0], *ids[2]}) == 4


def _ids_of_two_disks(store: MemoryStorage) -> tuple[bytes, bytes]:
    first = store.load()
    store.write(STAGED)
    store.lose()
    with pytest.raises(StorageError, match="the disk was lost"):
        store.write(STAGED)
    second = store.load()
    assert second == Recovered(second.store_id)
    return first.store_id, second.store_id
