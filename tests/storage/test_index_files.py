"""Tests of the index file that is stored beside a snapshot."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from zlib import crc32

import pytest

from casty.raft.types import ClusterId, Configuration, Index, NodeId, ServerId, Snapshot, Term
from casty.storage import open_snapshot
from casty.storage.files import FileStorage
from casty.storage.open_snapshot import IndexFile, OpenSnapshot

DATA = b"head" + b"covered" + b"callback"
INDEX = IndexFile(4, 7, crc32(b"covered"), b"payload")


@pytest.fixture
def file(tmp_path: Path) -> Iterator[OpenSnapshot]:
    with closing(FileStorage.open(tmp_path, NodeId("n1"))) as storage:
        servers = (ServerId(NodeId("n1"), storage.load().store_id),)
        snapshot = Snapshot(Index(1), Term(1), servers, Configuration(ClusterId(bytes(16)), servers))
        snapshot = storage.save_snapshot(snapshot, [DATA])
        storage.save_index(snapshot, INDEX)
        yield storage.open_snapshot(snapshot)
    assert not storage.open_snapshots()


def undetected_offsets(file: OpenSnapshot, path: Path) -> list[int]:
    """Return the offsets in `path` at which a flipped bit leaves the index in use."""
    content = bytearray(path.read_bytes())
    undetected = []
    for offset in range(len(content)):
        content[offset] ^= 1
        path.write_bytes(content)
        content[offset] ^= 1
        if file.read_index() is not None:
            undetected.append(offset)
    return undetected


def test_bad_index_is_ignored(file: OpenSnapshot, monkeypatch: pytest.MonkeyPatch) -> None:
    """[STORE-30] An index is ignored if it is newer, corrupt, truncated, from another snapshot or missing."""
    path = Path(f"{file.path}.idx")
    assert file.read_index() == INDEX
    with monkeypatch.context() as patch:
        patch.setattr(open_snapshot, "INDEX_VERSION", 0)
        assert file.read_index() is None
    assert undetected_offsets(file, path) == []
    for content in (b"", INDEX.encode()[:-1], INDEX._replace(checksum=crc32(b"foreign")).encode()):
        path.write_bytes(content)
        assert file.read_index() is None
    path.unlink()
    assert file.read_index() is None


def test_snapshot_bytes_outside_the_indexed_range_are_verified(file: OpenSnapshot) -> None:
    """STORE-31."""
    start = file.path.read_bytes().index(b"covered")
    assert undetected_offsets(file, file.path) == list(range(start, start + INDEX.size))


def test_corrupt_data_is_not_accepted_for_indexing(file: OpenSnapshot) -> None:
    """STORE-31."""
    file.path.write_bytes(file.path.read_bytes().replace(b"covered", b"damaged"))
    with pytest.raises(ValueError, match="checksum"):
        list(file.verified_chunks(INDEX.offset, INDEX.size))


def test_deleted_snapshot_file_is_readable_until_closed(file: OpenSnapshot) -> None:
    file.path.unlink()
    assert file.read(0, 100) == DATA
    file.close()
    with pytest.raises(ValueError, match="closed"):
        file.read(0, 100)
