"""Tests of how an erasure removes data from the storage files."""

from casty.raft.types import Index, Write
from casty.testing.sim.files import SimulatedDisk
from tests.storage.histories import append, chunks_of, command, commands, compact, snapshot
from tests.storage.stores import file_store

SECRET = b"1 Secret Street"


def has_secret(disk: SimulatedDisk) -> bool:
    return any(SECRET in file.cached for file in disk.cached_names.values())


def test_erasure_waits_for_overwritten_entries_and_partial_snapshots() -> None:
    """[STORE-29] Erasing data up to a log index completes only when no file holds that data, including
    segments with overwritten entries and partly received snapshots.
    """
    store = file_store(disk := SimulatedDisk())
    store.load()
    store.write([append(1, *commands(5, 1), command(SECRET))])
    store.write([append(3, *commands(2, 1, term=2))])
    store.write([compact(3, base=1)])
    unneeded = snapshot(2, SECRET + bytes(100))
    store.write([Write(0, chunks=chunks_of(unneeded, chunk_bytes=50)[:1])])
    names, needed = store.begin_erasure(Index(3))
    assert ([name.rpartition(".")[2] for name in names], needed) == (["open", "tmp"], 3)
    store.write([Write(0, snapshot=snapshot(3))])
    assert store.begin_erasure(Index(3))[1] == 4, "the old segment still has an entry of the log"
    store.write([compact(4, term=2)])
    assert (store.begin_erasure(Index(3))[0], has_secret(disk)) == ([], False)
    store.close()
    again = file_store(disk.after_power_cut())
    assert again.load().snapshot == snapshot(4, term=2)
    assert again.begin_erasure(Index(3))[0] == []
    again.close()
