"""The scrubber finds damage while the server runs."""

import errno
import logging
import threading
from collections.abc import Callable, Iterator
from itertools import chain, repeat
from pathlib import Path
from queue import Queue
from unittest.mock import Mock

import pytest

from casty.base.disk import Disk, Sizes
from casty.raft.types import Snapshot
from casty.storage.directory import Directory
from casty.storage.files import FileStorage
from casty.storage.records import scan
from tests.storage.histories import ME, append, commands, compact

FAST = 1 << 40


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FileStorage]:
    """Provide an open storage with three closed segments and a snapshot."""
    made = FileStorage.open(tmp_path / "store", ME, sizes=Sizes(4096, 1024))
    made.load()
    for index in range(1, 16):
        made.write([append(index, *commands(1, 900))])
    made.write([compact(3, b"state" * 1000, base=0)])
    yield made
    made.close()


@pytest.fixture
def errors(caplog: pytest.LogCaptureFixture) -> Iterator[threading.Event]:
    """Provide an event that is set when the first error is logged."""
    seen = threading.Event()
    caplog.handler.addFilter(filter_ := _Seen(seen))
    yield seen
    caplog.handler.removeFilter(filter_)


class _Seen:
    def __init__(self, seen: threading.Event) -> None:
        self._seen = seen

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelname == "ERROR":
            self._seen.set()
        return True


def flip(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1]))


def test_a_damaged_segment_is_named_with_its_file_and_offset(
    store: FileStorage, tmp_path: Path, caplog: pytest.LogCaptureFixture, errors: threading.Event
) -> None:
    """[STORE-17] Each damaged file is reported once, however often it is scrubbed, and the storage keeps
    working.
    """
    path = tmp_path / "store"
    damaged = sorted(path.glob("*.log"))[1]
    flip(damaged, 1500)
    store.scrub(FAST, unexpected, pause_seconds=0.001)
    assert errors.wait(20)
    assert [damaged.name in line for line in caplog.messages if "corrupt at offset" in line] == [True]
    assert store.damage is not None
    assert store.damage.startswith(f"{damaged}: corrupt at offset ")
    store.write([append(16, *commands(1))])


def make_empty(file: Path) -> None:
    file.write_bytes(b"")


def zero_last_record(file: Path) -> None:
    content = file.read_bytes()
    offset = scan(content).records[-1].offset
    file.write_bytes(content[:offset].ljust(len(content), b"\0"))


def damage_header(file: Path) -> None:
    flip(file, 20)


@pytest.mark.parametrize("pattern", ["*.log", "*.open"])
@pytest.mark.parametrize("lose", [Path.unlink, make_empty, zero_last_record])
def test_data_missing_from_a_segment_is_reported_until_the_segment_is_obsolete(
    store: FileStorage, tmp_path: Path, errors: threading.Event, pattern: str, lose: Callable[[Path], None]
) -> None:
    """[STORE-17] What remains of the file is valid, so only a comparison with the log reveals the loss."""
    file = min((tmp_path / "store").glob(pattern))
    lose(file)
    store.scrub(FAST, unexpected, pause_seconds=0.001)
    assert errors.wait(20)
    assert f"{file}: " in str(store.damage) and "is missing" in str(store.damage)
    if file.suffix == ".log":
        store.write([compact(15)])
        assert store.damage is None


@pytest.mark.parametrize("lose", [Path.unlink, make_empty, damage_header])
def test_snapshot_without_a_valid_header_is_reported(
    store: FileStorage, tmp_path: Path, lose: Callable[[Path], None]
) -> None:
    """[STORE-17] [STORE-28]"""
    lose(next((tmp_path / "store").glob("*.snap")))
    reported = threading.Event()
    store.scrub(FAST, lambda snapshot, why: reported.set(), pause_seconds=0.001)
    assert reported.wait(20)


def test_a_damaged_snapshot_is_reported(store: FileStorage, tmp_path: Path) -> None:
    """[STORE-17] [STORE-28] A damaged snapshot is reported on every pass, because the node can replace it."""
    flip(next((tmp_path / "store").glob("*.snap")), 1500)
    reports: Queue[tuple[Snapshot, str]] = Queue()
    store.scrub(FAST, lambda snapshot, why: reports.put((snapshot, why)), pause_seconds=0.001)
    for _ in range(2):
        snapshot, why = reports.get(timeout=20)
        assert (snapshot.last_included_index, "corrupt: 5000 bytes with checksum" in why) == (3, True)


def test_a_shortage_of_descriptors_or_memory_is_not_damage(
    store: FileStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[STORE-28] The check goes on, and still reports an I/O error."""
    shortages = [OSError(number, "none left") for number in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)]
    failures = chain([*shortages, MemoryError()] * 5, repeat(OSError(errno.EIO, "bad sector")))
    monkeypatch.setattr(Directory, "read_uncached", Mock(side_effect=failures))
    reports: Queue[str] = Queue()
    store.scrub(FAST, lambda snapshot, why: reports.put(why), pause_seconds=0.001)
    assert "bad sector" in reports.get(timeout=20)
    assert "none left" not in str(store.damage)


def test_scrub_rate_scales_with_the_snapshot_size(
    store: FileStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[STORE-17] The scrubber speeds up for a large snapshot, and finds damage in seconds that would take
    15 minutes at the configured rate.
    """
    monkeypatch.setattr("casty.storage.scrub.SCALE_BYTES", 1)
    flip(next((tmp_path / "store").glob("*.snap")), 1500)
    reported = threading.Event()
    store.scrub(20, lambda snapshot, why: reported.set(), pause_seconds=0.001)
    assert reported.wait(20)


def test_scrubbing_does_not_keep_a_deleted_file_open(tmp_path: Path) -> None:
    """STORE-29."""
    path = tmp_path / "file"
    path.write_bytes(b"abcdef")
    pieces = Disk().read_uncached(path, 2)
    assert [next(pieces), next(pieces)] == [b"ab", b"cd"]
    path.unlink()
    with pytest.raises(FileNotFoundError):
        next(pieces)


def unexpected(snapshot: Snapshot, why: str) -> None:
    raise AssertionError(f"{snapshot} is not damaged: {why}")


def test_intact_data_passes_the_scrub(
    store: FileStorage, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[STORE-17] The scrubber does not mistake the open segment, or files deleted during a pass, for damage."""
    read, done = store._directory.read_uncached, threading.Semaphore(0)

    def reading(name: str) -> Iterator[bytes]:
        yield from read(name)
        done.release()

    monkeypatch.setattr(store._directory, "read_uncached", reading)
    store.scrub(FAST, unexpected, pause_seconds=0.001)
    for index in range(16, 40):
        store.write([append(index, *commands(1, 900))])
        if index % 8 == 0:
            store.write([compact(index)])
        assert done.acquire(timeout=20)
    assert caplog.messages == []


def test_closing_the_storage_stops_the_scrubber(store: FileStorage) -> None:
    """[STORE-17] Closing the storage stops the scrubber, however low its rate is."""
    store.scrub(1, unexpected, pause_seconds=0.001)
    [scrubber] = [thread for thread in threading.enumerate() if thread.name == "casty-scrubber"]
    store.close()
    assert not scrubber.is_alive()
