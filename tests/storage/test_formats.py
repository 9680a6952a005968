"""A directory gets a later file format with the first data that needs it, and no earlier (STORE-35)."""

from contextlib import closing
from random import Random

import pytest

from casty.raft.types import Write
from casty.storage.files import FileStorage
from casty.storage.formats import Formats
from casty.testing.sim.files import SimulatedDisk
from tests.storage.directories import file_format_of, header_formats
from tests.storage.histories import ME, append, chunks_of, command, commands, hard_state, snapshot
from tests.storage.stores import SIMULATED_PATH, SMALL
from tests.support.snapshots import save

NEW = b"new kind of data"

FORMATS = Formats(
    lambda entries: 8 if any(entry.data == NEW for entry in entries) else 7,
    lambda head: 8 if head == NEW else 7,
)


def opened(disk: SimulatedDisk) -> closing[FileStorage]:
    random_bytes = Random(0).randbytes
    return closing(
        FileStorage.open(
            SIMULATED_PATH,
            ME,
            formats=FORMATS,
            sizes=SMALL,
            disk=disk,
            random_bytes=random_bytes,
            threaded=False,
        )
    )


def files_on(disk: SimulatedDisk) -> dict[str, bytes]:
    return {name: disk.read(SIMULATED_PATH / name) for name in disk.names(SIMULATED_PATH)}


def append_entry(store: FileStorage) -> None:
    store.write([hard_state(2), append(3, command(), command(NEW))])


def take_snapshot(store: FileStorage) -> None:
    save(store, taken := snapshot(2, NEW + b" and more"))
    store.write([Write(0, snapshot=taken)])


def receive_snapshot(store: FileStorage) -> None:
    sent = snapshot(9, NEW + b" and more")
    *first, last = chunks_of(sent, chunk_bytes=5)
    store.write([Write(0, chunks=tuple(first))])
    store.write([Write(0, snapshot=sent, chunks=(last,))])


every_way = pytest.mark.parametrize("store_new_data", [append_entry, take_snapshot, receive_snapshot])


def test_other_data_keeps_format_7():
    disk = SimulatedDisk()
    with opened(disk) as store:
        store.load()
        store.write([hard_state(1), append(1, *commands(30))])
        store.write([append(31, *commands(30))])
        save(store, taken := snapshot(2))
        store.write([Write(0, snapshot=taken)])
    assert len(header_formats(files_on(disk))) > 2
    assert set(header_formats(files_on(disk)).values()) == {7}


@every_way
def test_no_power_cut_leaves_new_data_in_a_log_of_format_7(store_new_data):
    disk = SimulatedDisk()
    random = Random(0)
    states = []
    with opened(disk) as store:
        store.load()
        store.write([hard_state(1), append(1, *commands(2))])
        disk.before_call = lambda call: states.extend(disk.power_cuts(random, 30))
        store_new_data(store)
        states.extend(disk.power_cuts(random, 30))
    outcomes = set()
    for after in states:
        file_format = file_format_of(files_on(after))
        with opened(after) as store:
            found = store.load()
        has_new_data = found.snapshot is not None or found.last_index > 2
        outcomes.add((has_new_data, file_format))
    assert outcomes == {(False, 7), (False, 8), (True, 8)}


@every_way
def test_the_format_never_falls(store_new_data):
    disk = SimulatedDisk()
    with opened(disk) as store:
        store.load()
        store.write([hard_state(1), append(1, *commands(2))])
        store_new_data(store)
    with opened(disk) as store:
        last = store.load().last_index
        for first in range(last + 1, last + 91, 30):  # each write fills a segment
            store.write([append(first, *commands(30))])
    formats = [number for name, number in header_formats(files_on(disk)).items() if not name.endswith(".snap")]
    assert formats[-3:] == [8, 8, 8]


def test_a_snapshot_gets_the_format_of_its_final_first_chunk():
    disk = SimulatedDisk()
    with opened(disk) as store:
        store.load()
        store.save_snapshot(snapshot(2), [bytes(10), NEW[10:]], lambda: NEW[:10])
    assert [number for name, number in header_formats(files_on(disk)).items() if name.endswith(".snap")] == [8]
