"""Every implementation of `Storage` gives the same results."""

import threading
from contextlib import closing
from inspect import signature

import pytest

from casty.errors import StorageError
from casty.raft.types import HardState, Index, LogBase, PeerRevision, Recovered, Term, Write
from casty.storage.api import Storage
from casty.storage.files import FileStorage
from casty.storage.memory import MemoryStorage
from tests.storage.histories import (
    SERVERS,
    append,
    chunks_of,
    command,
    commands,
    compact,
    hard_state,
    model_after,
    snapshot,
)
from tests.storage.stores import Machine, loaded, recover
from tests.support.snapshots import save


def after(machine: Machine, *writes: Write) -> Recovered:
    """Apply each write in a separate call, close the storage, and return what the next start recovers."""
    with closing(loaded(machine)) as store:
        for write in writes:
            store.write([write])
    return recover(machine)


def expected(machine: Machine, *writes: Write) -> Recovered:
    return model_after(*writes).recovered(recover(machine).store_id)


@pytest.mark.parametrize("kind", [FileStorage, MemoryStorage])
def test_a_store_has_the_methods_of_the_contract(kind: type[FileStorage | MemoryStorage]) -> None:
    """[STORE-2] Each implementation has the methods of `Storage`, with exactly the same signatures."""
    contract = {name: member for name, member in vars(Storage).items() if not name.startswith("_")}
    methods = ["close", "load", "read_chunk", "read_entries", "revision", "save_snapshot", "write"]
    assert sorted(contract) == methods
    assert isinstance(vars(kind)["revision"], property)
    for name, method in contract.items():
        if name != "revision":
            assert signature(getattr(kind, name)) == signature(method)


def test_new_storage_is_empty_apart_from_its_id(machine: Machine) -> None:
    """STORE-1."""
    recovered = recover(machine)
    assert recovered == Recovered(recovered.store_id)
    assert len(recovered.store_id) == 16


NO_PROMISE = Write(0, HardState(Term(7)), peers=(PeerRevision(SERVERS[1], 7, b"b" * 16),))


def test_storage_without_votes_or_entries_gets_a_new_id_at_each_start(machine: Machine) -> None:
    """[FORM-14] [STORE-20] A storage with no vote, lock or log gets a new id when it restarts, but keeps
    its term and peer revisions.
    """
    first = recover(machine)
    for _ in range(2):
        again = after(machine, NO_PROMISE)
        assert again.store_id != first.store_id
        assert again == Recovered(again.store_id, HardState(Term(7)), peers=NO_PROMISE.peers or ())
        first = again


@pytest.mark.parametrize(
    "promise",
    [
        Write(0, HardState(Term(7), voted_for=SERVERS[0])),
        Write(0, HardState(Term(7), lock=SERVERS)),
        Write(0, HardState(Term(7), lock=())),
        append(1, command()),
        compact(5),
    ],
    ids=["vote", "lock", "store id", "log", "snapshot"],
)
def test_storage_id_is_permanent_once_a_vote_lock_or_entry_is_stored(machine: Machine, promise: Write) -> None:
    """FORM-14, FORM-15, STORE-1, STORE-20."""
    store = machine.open()
    before = store.load().store_id
    store.write([promise])
    store.close()
    assert [recover(machine).store_id, recover(machine).store_id] == [before, before]


def test_hard_state_is_remembered_whole(machine: Machine) -> None:
    """[STORE-2] Recovery returns the latest hard state, with no field left over from an earlier one."""
    old = Write(1, HardState(Term(1), SERVERS[0], SERVERS))
    new = Write(2, HardState(Term(2**64 - 1), None, SERVERS[:1]))
    assert after(machine, old, new).hard_state == new.hard_state
    assert after(machine, old).hard_state == old.hard_state


def test_write_replaces_the_log_from_its_first_index(machine: Machine) -> None:
    """[STORE-2] An overwritten suffix never comes back, even if its replacement is shorter or empty."""
    writes = append(1, *commands(5)), append(3, command(b"new", 2))
    assert after(machine, *writes).entries == (*commands(2), command(b"new", 2))
    assert after(machine, append(2)).entries == commands(1)
    assert after(machine, append(1)).entries == ()
    assert after(machine, append(1, command(b"again", 3))).entries == (command(b"again", 3),)


def test_a_snapshot_can_keep_a_part_of_what_it_covers(machine: Machine) -> None:
    """[STORE-2] Entries after the log base are kept although the snapshot covers them, until a later one drops
    them.
    """
    recovered = after(machine, append(1, *commands(5)), compact(4, base=2), append(6, command(b"sixth")))
    assert (recovered.snapshot, recovered.base) == (snapshot(4), LogBase(Index(2), Term(1)))
    assert recovered.entries == (*commands(5)[2:], command(b"sixth"))
    recovered = after(machine, compact(5, base=4))
    assert (recovered.base, recovered.entries) == (
        LogBase(Index(4), Term(1)),
        (commands(5)[4], command(b"sixth")),
    )


def test_a_snapshot_can_replace_the_whole_log(machine: Machine) -> None:
    """[STORE-2] If the log conflicts with a snapshot, one write can install the snapshot and
    discard the log.
    """
    recovered = after(machine, append(1, *commands(9)), compact(3)._replace(first_index=Index(4)))
    assert recovered.snapshot == snapshot(3)
    assert recovered.entries == ()


def test_a_call_makes_all_its_writes_durable(machine: Machine) -> None:
    """[STORE-2] The writes of one call are applied in order."""
    writes = [hard_state(1), append(1, *commands(3)), compact(2), append(3, command(b"y", 7)), hard_state(7)]
    with closing(loaded(machine)) as store:
        store.write([])
        store.write(writes)
    assert recover(machine) == expected(machine, *writes)


def test_saved_snapshot_is_recovered_only_after_a_write_refers_to_it(machine: Machine) -> None:
    """STORE-13."""
    with closing(loaded(machine)) as store:
        store.write([append(1, *commands(5))])
        save(store, snapshot(4, b"saved"))
    assert recover(machine).snapshot is None
    with closing(loaded(machine)) as store:
        save(store, snapshot(4, b"saved"))
        store.write([compact(4, b"saved")])
    assert recover(machine).snapshot == snapshot(4, b"saved")


def test_a_snapshot_that_was_saved_never_replaces_the_one_in_use(machine: Machine) -> None:
    """[STORE-13] The current snapshot is kept even if the saved one has the same index and the same data."""
    with closing(loaded(machine)) as store:
        store.write([append(1, *commands(5)), compact(3, b"same")])
        save(store, snapshot(3, b"same", term=2))
    assert recover(machine).snapshot == snapshot(3, b"same")


def test_an_older_snapshot_stays_while_it_is_needed(machine: Machine) -> None:
    """[STORE-26] A write can keep an older snapshot readable. The next snapshot then replaces both."""
    with closing(loaded(machine)) as store:
        old, newer = snapshot(2, b"old"), snapshot(4, b"newer")
        store.write([append(1, *commands(9)), compact(2, b"old")])
        store.write([compact(4, b"newer")._replace(kept=(old,))])
        assert [store.read_chunk(old, 1, 9), store.read_chunk(newer, 0, 3)] == [b"ld", b"new"]
        store.write([compact(6)])
    with closing(loaded(machine)) as store:
        for gone in (old, newer):
            with pytest.raises(FileNotFoundError):
                store.read_chunk(gone, 0, 1)


def test_a_snapshot_arrives_in_the_chunks_of_several_writes(machine: Machine) -> None:
    """[STORE-27] Chunks of another snapshot do no harm, even in the same write, and chunks add no
    log record.
    """
    with closing(loaded(machine)) as store:
        whole = snapshot(9, b"0123456789")
        first, second, third = chunks_of(whole, chunk_bytes=4)
        (other,) = chunks_of(snapshot(20, b"other"))
        revision = store.revision
        store.write([Write(1, chunks=(other, first)), Write(2, chunks=(second,))])
        assert store.revision == revision
        store.write([Write(3, snapshot=whole, chunks=(third, other))])
        assert store.read_chunk(whole, 0, 10) == b"0123456789"
        with pytest.raises(ValueError, match="a chunk at offset 4; expected 5"):
            store.write([Write(4, chunks=(second,))])
    assert recover(machine).snapshot == whole


def test_a_snapshot_can_be_saved_while_the_log_is_written(machine: Machine) -> None:
    """[STORE-13] Another thread can save a snapshot while entries are appended."""
    with closing(loaded(machine)) as store:
        store.write([append(1, *commands(50))])
        large = snapshot(20, b"large" * 500_000)
        saving = threading.Thread(target=save, args=(store, large))
        saving.start()
        writes = [append(index, command(b"%d" % index)) for index in range(51, 80)]
        for write in writes:
            store.write([write])
        saving.join()
        store.write([Write(0, snapshot=large)])
    assert recover(machine) == expected(machine, append(1, *commands(50)), *writes, Write(0, snapshot=large))


def test_snapshot_can_be_replaced_by_another_at_the_same_index(machine: Machine) -> None:
    """[STORE-28] Both snapshots are saved before the log refers to the first."""
    with closing(loaded(machine)) as store:
        store.write([append(1, *commands(5))])
        damaged, intact = snapshot(3, b"damaged"), snapshot(3, b"intact, and longer")
        for each in (damaged, intact):
            save(store, each)
        store.write([Write(0, snapshot=damaged)])
        store.write([Write(0, snapshot=intact)])
    assert recover(machine).snapshot == intact


@pytest.mark.parametrize(
    ("write", "text"),
    [
        (append(7, command()), "the new entries start at index 7; expected a first index from 3 to 6"),
        (append(2, command()), "the new entries start at index 2; expected a first index from 3 to 6"),
        (compact(1), "the snapshot ends at entry 1; expected entry 2 or later"),
        (
            compact(4)._replace(first_index=Index(4)),
            "the new entries start at index 4; expected a first index from 5 to 6",
        ),
        (
            compact(9)._replace(first_index=Index(11)),
            "the new entries start at index 11; expected a first index from 10 to 10",
        ),
        (Write(0, entries=commands(2)), "the change record has 2 entries without a first_index"),
        (compact(4, base=1), "the log was discarded up to entry 1; expected an index from 2 to 4"),
        (compact(4, base=5), "the log was discarded up to entry 5; expected an index from 2 to 4"),
        (
            compact(9, base=5),
            "the retained log starts at entry 6 and ends at entry 5, before the snapshot's last entry",
        ),
        (Write(0, base=LogBase(Index(4), Term(1))), "the log was discarded up to entry 4 without a snapshot"),
    ],
)
def test_invalid_write_is_refused_without_effect(machine: Machine, write: Write, text: str) -> None:
    """[STORE-2] An invalid write fails its whole call without any effect, and the storage keeps working."""
    before = [append(1, *commands(5)), compact(2)]
    with closing(loaded(machine)) as store:
        store.write(before)
        with pytest.raises(ValueError, match=f"^{text}$"):
            store.write([hard_state(5), write])
        store.write([append(6, command(b"sixth"))])
    assert recover(machine) == expected(machine, *before, append(6, command(b"sixth")))


def test_a_failed_sync_is_final(machine: Machine) -> None:
    """[STORE-11] A failed sync is never retried, and every later call reports that the storage has stopped."""
    with closing(loaded(machine)) as store:
        store.write([append(1, *commands(2))])
        machine.fail_next_sync()
        with pytest.raises(StorageError):
            store.write([append(3, *commands(1))])
        for _ in range(2):
            with pytest.raises(
                StorageError, match="the operation was not performed because the storage has stopped"
            ):
                store.write([append(3, *commands(1))])
            with pytest.raises(
                StorageError, match="the operation was not performed because the storage has stopped"
            ):
                save(store, snapshot(1))
    assert recover(machine).entries[:2] == commands(2)


def test_a_closed_store_does_nothing(machine: Machine) -> None:
    """[STORE-11] A closed storage refuses writes, but closing it again is harmless."""
    store = loaded(machine)
    store.close()
    store.close()
    with pytest.raises(StorageError, match="the storage is closed"):
        store.write([hard_state(1)])
    with pytest.raises(StorageError, match="the storage is closed"):
        save(store, snapshot(1))


def test_storage_can_be_closed_without_being_loaded(machine: Machine) -> None:
    machine.open().close()
    assert recover(machine).entries == ()


def test_a_record_may_be_larger_than_a_segment(machine: Machine) -> None:
    """STORE-10."""
    writes = append(1, command(b"a" * 9000)), append(2, command(b"b" * 9000)), append(3, command(b"c"))
    assert after(machine, *writes) == expected(machine, *writes)
