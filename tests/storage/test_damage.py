"""Damaged, missing or wrong files: which are rejected, and with which error (STORE-6, STORE-7).

Refusals are exact: they name the file and the offset, and they change nothing.
"""

import logging
import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from zlib import crc32

import pytest

import casty
from casty.base.disk import Sizes
from casty.cli.main import main
from casty.errors import StorageError, UnusableStorageError
from casty.raft.types import HardState, Index, LogBase, StoreId
from casty.storage.files import FileStorage
from casty.storage.formats import FORMAT
from casty.storage.record_codec import SegmentHeader, pack, unpack_changes
from casty.storage.records import Chain, RecordType, scan
from casty.storage.replayed_state import Change
from tests.storage.directories import (
    FIRST,
    SNAPSHOT,
    THREE_SEGMENTS,
    contents_of,
    load_error,
    recovered_from,
    store_with,
)
from tests.storage.histories import ME, append, command, commands, compact, hard_state
from tests.support import run


@pytest.mark.parametrize("name", ["0000000002.log", "0000000003.open"])
def test_a_missing_segment_is_noticed(tmp_path: Path, name: str) -> None:
    """[STORE-10] A gap in the numbers reveals a missing middle segment, and a closed last segment a missing
    newest one.
    """
    path = store_with(tmp_path / "store", *THREE_SEGMENTS)
    names = sorted(contents_of(path))
    assert names == ["0000000001.log", "0000000002.log", "0000000003.open"]
    (path / name).unlink()
    names.remove(name)
    assert load_error(path) == f"segment {int(name[:10])} is missing; found {', '.join(names)}"


def test_a_missing_first_segment_is_noticed(tmp_path: Path) -> None:
    """[STORE-10] The first segment may be missing only if a snapshot covers its entries."""
    path = store_with(tmp_path / "store", *THREE_SEGMENTS)
    (path / "0000000001.log").unlink()
    assert load_error(path) == "segment 1 is missing: the log begins at entry 1, the segments at entry 5"
    path = store_with(tmp_path / "covered", *THREE_SEGMENTS, compact(4))
    assert "0000000001.log" not in contents_of(path)
    assert len(recovered_from(path).entries) == 8


def test_a_missing_log_beside_a_snapshot_is_noticed(tmp_path: Path) -> None:
    """[STORE-10] A snapshot alone is not enough, because the term and the vote are stored in the log."""
    path = store_with(tmp_path / "store", append(1, *commands(3)), compact(2))
    (path / FIRST).unlink()
    assert load_error(path) == "found snapshots, but no log segments"


def test_emptied_directory_gets_a_new_storage_id(tmp_path: Path) -> None:
    """[STORE-1] An emptied directory has forgotten its votes and entries, so it must get a new storage id."""
    path = tmp_path / "store"
    store = FileStorage.open(path, ME)
    before = store.load()
    store.close()
    (path / FIRST).unlink()
    store = FileStorage.open(path, ME)
    assert store.load().store_id != before.store_id
    store.close()


def test_a_copied_segment_is_noticed(tmp_path: Path) -> None:
    """[STORE-10] Loading fails if two segments share a number, or if a file name disagrees with its header."""
    path = store_with(tmp_path / "store", *THREE_SEGMENTS)
    content = (path / "0000000003.open").read_bytes()
    (path / "0000000003.log").write_bytes(content)
    both = ["0000000001.log", "0000000002.log", "0000000003.log", "0000000003.open"]
    assert load_error(path) == f"two segments have the same number; found {', '.join(both)}"
    (path / "0000000003.log").unlink()
    (path / "0000000004.open").write_bytes(content)
    text = "0000000004.open: corrupt at offset 0: number is 3; expected 4 from the preceding segments"
    assert load_error(path) == text


@pytest.mark.parametrize("content", [b"", bytes(700), b"garbage that is no record", b"\1"])
def test_a_segment_without_a_header_is_refused(tmp_path: Path, content: bytes) -> None:
    """[STORE-7] A segment gets its name only after its header is durable, so no crash can explain a
    bad header.
    """
    path = store_with(tmp_path / "store", hard_state(5))
    (path / FIRST).write_bytes(content)
    assert load_error(path).startswith("0000000001.open: corrupt at offset 0: ")


@pytest.mark.extended
def test_any_flipped_byte_is_detected_and_located(tmp_path: Path) -> None:
    """[STORE-7] A flipped byte in any file is detected, and for a segment the error gives the
    record's offset.
    """
    path = store_with(tmp_path / "store", *THREE_SEGMENTS, compact(3))
    files = contents_of(path)
    assert {bool(SNAPSHOT.fullmatch(name)) for name in files} == {True, False}
    for name, content in files.items():
        used = content.rstrip(b"\0")
        offsets = [record.offset for record in scan(content).records]
        for at in Random(name).sample(range(len(used)), 60):
            (path / name).write_bytes(content[:at] + bytes([content[at] ^ 0x10]) + content[at + 1 :])
            text = load_error(path)
            if SNAPSHOT.fullmatch(name):
                assert text.startswith(f"{name}: corrupt: ")
            else:
                record = max(offset for offset in offsets if offset <= at)
                assert text.startswith(f"{name}: corrupt at offset {record}: ")
        (path / name).write_bytes(content)
    recovered_from(path)


def test_truncated_closed_segment_is_refused(tmp_path: Path) -> None:
    """[STORE-6] A closed segment was durable before its successor existed, so a short one has lost data."""
    path = store_with(tmp_path / "store", *THREE_SEGMENTS)
    first = path / "0000000001.log"
    content = first.read_bytes()
    offsets = [record.offset for record in scan(content).records]
    first.write_bytes(content[: offsets[-1] + 100])
    assert load_error(path).startswith(
        f"{first.name}: corrupt at offset {offsets[-1]}: truncated payload: 84 of "
    )
    first.write_bytes(content[: offsets[-1]])
    text = load_error(path)
    assert text.startswith("0000000002.log: corrupt at offset 0: previous_checksum is ")


@pytest.mark.parametrize("cut", [1, 15, 16, 17, 100, 1000])
def test_torn_record_is_truncated_and_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, cut: int
) -> None:
    """[STORE-6] The warning gives the file, offset and byte count, and the next start does not repeat it."""
    path = store_with(tmp_path / "store", append(1, *commands(3)), append(4, command(b"x" * 1500)))
    segment = path / FIRST
    content = segment.read_bytes().rstrip(b"\0")
    last = scan(content).records[-1].offset
    segment.write_bytes(content[:-cut])
    assert recovered_from(path).entries == commands(3)
    (warning,) = [record for record in caplog.records if record.levelno == logging.WARNING]
    kept = len(content) - cut - last
    text = warning.getMessage()
    assert text.startswith(f"{segment}: cut off {kept} bytes at offset {last}, torn: ")
    written = scan(segment.read_bytes()).records[-1]
    (start,) = unpack_changes(written.payload)
    assert (written.offset, start.boot_id is None) == (last, False)  # The boot record took its place.
    caplog.clear()
    assert recovered_from(path).entries == commands(3)
    assert not [record for record in caplog.records if record.levelno == logging.WARNING]


def damaged_snapshot(tmp_path: Path, change: bytes | None, *, rest: slice = slice(None)) -> str:
    """Damage a snapshot file and return the load error.

    The file becomes `change` followed by the slice `rest` of its content. If `change` is None, it is deleted.
    """
    path = store_with(tmp_path / "store", append(1, *commands(5)), compact(3, b"data of the snapshot"))
    (file,) = (file for file in path.iterdir() if SNAPSHOT.fullmatch(file.name))
    content = file.read_bytes()
    if change is None:
        file.unlink()
    else:
        file.write_bytes(change + content[rest])
    text = load_error(path)
    assert text.startswith(f"{file.name}: ")
    return text.removeprefix(f"{file.name}: ")


def test_missing_snapshot_file_fails_the_load(tmp_path: Path) -> None:
    """STORE-14."""
    assert damaged_snapshot(tmp_path, None) == "the log refers to this snapshot file, but the file is missing"


def test_truncated_snapshot_is_refused(tmp_path: Path) -> None:
    """[STORE-14] Loading a truncated snapshot fails with an error that gives the actual and the expected
    size and checksum.
    """
    text = damaged_snapshot(tmp_path, b"", rest=slice(0, -1))
    assert re.fullmatch(
        r"corrupt: data at offset \d+ is 19 bytes with checksum \w{8}; expected 20 with \w{8}"
        r", so the file is truncated",
        text,
    )


def test_snapshot_file_with_the_wrong_content_is_refused(tmp_path: Path) -> None:
    """[STORE-14] A snapshot file is rejected if it holds garbage, another snapshot, a segment or a malformed
    header.
    """
    assert "no valid record at offset 0" in damaged_snapshot(tmp_path / "a", b"garbage of some length")
    other = store_with(tmp_path / "b", append(1, *commands(5)), compact(4))
    (file,) = (file for file in other.iterdir() if SNAPSHOT.fullmatch(file.name))
    text = damaged_snapshot(tmp_path / "c", file.read_bytes(), rest=slice(0))
    assert text.startswith("corrupt: header at offset 0 describes Snapshot(last_included_index=4, ")
    text = damaged_snapshot(tmp_path / "d", (other / FIRST).read_bytes(), rest=slice(0))
    assert text == "corrupt: record at offset 0 is of type SEGMENT; expected SNAPSHOT"
    text = damaged_snapshot(tmp_path / "e", Chain().append(RecordType.SNAPSHOT, b"\x07"), rest=slice(0))
    assert text.startswith("corrupt: malformed snapshot header: ")


HEADER = SegmentHeader(FORMAT, ME, StoreId(b"s" * 16), 1, 0, HardState(), None, LogBase(), Index(0), 0, (), ())


@pytest.mark.parametrize(
    ("records", "offset", "text"),
    [
        ([(RecordType.CHANGES, pack([]))], 0, "found a record of type CHANGES; expected SEGMENT"),
        ([(RecordType.SEGMENT, b"\x07")], 0, "malformed segment header: "),
        (
            [(RecordType.SEGMENT, b"\x92\xc0\xc0")],
            0,
            "malformed segment header: the storage format version is None",
        ),
        ([(RecordType.SEGMENT, b"\x92\x05\xc0")], 0, "not enough values to unpack"),
        ([(RecordType.SEGMENT, b"\x99")], 0, ""),
        ([(RecordType.SEGMENT, pack(HEADER))] * 2, 64, "found a record of type SEGMENT; expected CHANGES"),
        (
            [(RecordType.SEGMENT, pack(HEADER)), (RecordType.CHANGES, b"\x07")],
            64,
            "malformed change record: ",
        ),
        (
            [
                (RecordType.SEGMENT, pack(HEADER)),
                (RecordType.CHANGES, pack([Change(None, None, Index(7), [])])),
            ],
            64,
            "the new entries start at index 7; expected a first index from 1 to 1",
        ),
    ],
)
def test_intact_records_with_invalid_content_are_refused(
    tmp_path: Path, records: list[tuple[RecordType, bytes]], offset: int, text: str
) -> None:
    """[STORE-7] A record that no version would write counts as corruption, even if its checksum is right."""
    chain = Chain()
    path = store_with(tmp_path / "store")
    (path / FIRST).write_bytes(b"".join(chain.append(kind, payload) for kind, payload in records))
    assert load_error(path).startswith(f"0000000001.open: corrupt at offset {offset}: {text}")


def test_unknown_format_version_is_reported_before_other_errors(tmp_path: Path) -> None:
    """[STORE-3] The format is checked first, because this version may not understand the rest of the file."""
    path = store_with(tmp_path / "store")
    newer = Chain().append(RecordType.SEGMENT, b"\x93\x09\xc0\xc0")
    (path / FIRST).write_bytes(newer + b"whatever version 9 writes")
    assert load_error(path) == (
        "0000000001.open: has format 9, and this version of Casty reads formats 5 to 8. Keep it: "
        "a newer version wrote it, so use that version; to change the version of a member, start it with "
        "another, empty directory and replace it"
    )


@pytest.mark.parametrize(("number", "which"), [(4, "an older"), (9, "a newer")])
def test_snapshot_with_an_unsupported_format_is_not_reported_as_corrupt(
    tmp_path: Path, number: int, which: str
) -> None:
    """[STORE-3] The error says that another version wrote the snapshot, because an operator would delete a
    "corrupt" file.
    """
    header = Chain().append(RecordType.SNAPSHOT, bytes([0x91, number]))
    text = damaged_snapshot(tmp_path, header, rest=slice(0))
    assert text.startswith(f"has format {number}, and this version of Casty reads formats 5 to 8.")
    assert f"{which} version wrote it" in text


@pytest.mark.platforms("linux", reason="needs /proc/self/mem, whose first byte fails to read with EIO")
@pytest.mark.parametrize("pattern", ["*.log", "*.open", "*.snap"])
def test_read_error_names_the_file_and_is_not_treated_as_damage(tmp_path: Path, pattern: str) -> None:
    """[STORE-7] An I/O error may be transient, so the node does not advise giving up its data."""
    path = store_with(tmp_path / "store", *THREE_SEGMENTS, compact(3))
    file = min(path.glob(pattern))
    file.unlink()
    file.symlink_to("/proc/self/mem")
    with pytest.raises(StorageError, match=file.name) as failed:
        recovered_from(path)
    assert not isinstance(failed.value, UnusableStorageError)


# Faults in the directory of an embedded node, as in "Redundancy does not imply fault tolerance" (FAST 2017)

MARKER = "last-shutdown"
WRITES_IN_SNAPSHOT = 20
WRITES = 40


class Journal(casty.ReplicatedActor[bytes]):
    """Stores each nonempty message, and replies with the number that it can read back."""

    def __init__(self) -> None:
        self.entries: list[bytes] = []

    async def receive(self, msg: bytes, ctx: casty.ReplicatedContext[bytes]) -> None:
        if msg:
            self.entries.append(msg)
        ctx.reply(len(self.entries))


def run_node(directory: Path, writes: int = 0, *, take_snapshot: bool = False) -> int:
    """Start an embedded node, make some writes and shut it down. Return how many writes it has in total."""

    def setup(system: casty.DistributedActorSystem) -> None:
        system.replicate("journal", Journal)

    async def session() -> int:
        async with casty.embedded(directory, setup) as system:
            journal = system.ref("journal/a", Journal)
            for _ in range(writes):
                await journal.ask(b"entry" * 10)
            if take_snapshot:
                await system.create_snapshot()
            return int(await journal.ask(b""))

    return run(session())


@pytest.fixture(scope="module")
def stopped_node(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide a folder with a node's directory, `data`, and copies of it at earlier times, `stale-N`."""
    folder = tmp_path_factory.mktemp("stopped")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("casty.replicated.store.pager.FLUSH_SHARE", 0)  # gives the snapshot an index
        run_node(folder / "data", 1, take_snapshot=True)
        shutil.copytree(folder / "data", folder / "stale-1")
        run_node(folder / "data", WRITES_IN_SNAPSHOT - 1, take_snapshot=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("casty.storage.files.DEFAULT_SIZES", Sizes(segment_bytes_max=1))  # closes the segment
        run_node(folder / "data")
    run_node(folder / "data", WRITES - WRITES_IN_SNAPSHOT - 1)
    shutil.copytree(folder / "data", folder / "stale-2")
    run_node(folder / "data", 1)
    return folder


def used_bytes(file: Path) -> int:
    """Return a file's size without the zeros that are preallocated at its end."""
    return len(file.read_bytes().rstrip(b"\0"))


def flip_bit(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[used_bytes(file) // 2] ^= 1
    file.write_bytes(content)


def zero_last_block(file: Path) -> None:
    content = file.read_bytes()
    start = max(0, used_bytes(file) - 4096) // 512 * 512
    file.write_bytes(content[:start].ljust(len(content), b"\0"))


def truncate(file: Path) -> None:
    file.write_bytes(file.read_bytes()[: used_bytes(file) // 2])


def make_empty(file: Path) -> None:
    file.write_bytes(b"")


def make_stale(file: Path) -> None:
    """Give a file the content of its latest different version. For a snapshot, that is the previous one."""
    pattern = f"*{file.suffix}" if ".snap" in file.suffixes else f"{file.stem}*"
    for copy in sorted(file.parents[1].glob(f"stale-*/{pattern}"), reverse=True):
        if copy.read_bytes() != file.read_bytes():
            shutil.copy(copy, file)
            return
    assert file.name in ("lock", "running", "checked"), "every other file changes between two runs"


def restore_snapshot_as_advised(error: str) -> Path:
    """Run the command that an error gives for the node's own snapshot, and return the new directory."""
    (command,) = re.findall(r"`casty (restore [^`]+\.snap[^`]+)`", error)
    arguments = shlex.split(command)
    assert main(arguments) == 0
    return Path(arguments[2])


def accept_loss_as_advised(error: str) -> None:
    (file,) = re.findall(r"To accept the loss .*, delete (.+)", error)
    Path(file).unlink()


def refusal_of(directory: Path) -> str:
    """Return the error with which an embedded node refuses a directory, and assert that no file changed."""
    before = contents_of(directory)
    with pytest.raises(UnusableStorageError) as refused:
        run_node(directory)
    assert contents_of(directory) == before
    return str(refused.value)


@pytest.mark.extended
@pytest.mark.parametrize("fault", [flip_bit, zero_last_block, truncate, make_empty, Path.unlink, make_stale])
@pytest.mark.parametrize(
    "pattern", ["*.open", "*.log", "*.snap", "*.idx", MARKER, "lock", "running", "checked"]
)
def test_stopped_node_has_all_its_data_or_refuses_with_advice_that_works(
    stopped_node: Path, tmp_path: Path, pattern: str, fault: Callable[[Path], None]
) -> None:
    """[STORE-7] [STORE-33] Only a fault in the log or the snapshot stops the node, and none loses a write."""
    directory = shutil.copytree(stopped_node, tmp_path / "needs quoting") / "data"
    fault(min(directory.glob(pattern)))
    if pattern not in ("*.open", "*.log", "*.snap"):
        assert run_node(directory) == WRITES
        return
    if pattern == "*.snap":
        # STORE-31: the first start may find the damage only when it reads the block.
        with pytest.raises(StorageError, match=r"\n  from a backup: "):
            run_node(directory)
    error = refusal_of(directory)
    assert "casty restore BACKUP" in error
    if pattern == "*.snap":
        assert "own snapshot" not in error
    else:
        assert run_node(restore_snapshot_as_advised(error)) == WRITES_IN_SNAPSHOT
    if "accept the loss" in error:
        accept_loss_as_advised(error)
        assert WRITES_IN_SNAPSHOT <= run_node(directory) < WRITES


def test_node_whose_only_segment_was_deleted_starts_empty_only_on_request(tmp_path: Path) -> None:
    """[STORE-33] A restore that fails does not count as such a request."""
    directory = tmp_path / "data"
    run_node(directory, writes=3)
    (directory / FIRST).unlink()
    (tmp_path / "empty archive").mkdir()
    assert main(["restore", str(tmp_path / "empty archive"), str(directory), "--node-id", "n1"]) != 0
    accept_loss_as_advised(refusal_of(directory))
    assert run_node(directory) == 0


def test_a_killed_node_refuses_a_log_that_has_lost_acknowledged_writes(tmp_path: Path) -> None:
    """[STORE-33] A copy of a running node's directory is what `kill -9` leaves."""
    killed = tmp_path / "killed"

    async def write_and_copy():
        async with casty.embedded(tmp_path / "data", lambda system: system.set_apply_callback(id)) as system:
            for number in range(20):
                await system.append_command(number)
            shutil.copytree(tmp_path / "data", killed)

    run(write_and_copy())
    content = (killed / FIRST).read_bytes()
    (killed / FIRST).write_bytes(content[: scan(content).records[-5].offset])
    assert "the end of the log is missing" in refusal_of(killed)


def test_a_failed_write_of_the_marker_does_not_disable_it(tmp_path: Path, caplog) -> None:
    """[STORE-33]"""
    store = FileStorage.open(tmp_path, ME)
    store.load()
    (tmp_path / MARKER).mkdir()
    store.mark_end()
    (tmp_path / MARKER).rmdir()
    store.write([append(1, *commands(3))])
    store.mark_end()
    store.close()
    assert "cannot record where the log ends" in caplog.text
    (tmp_path / FIRST).unlink()
    assert "the log is missing" in load_error(tmp_path)


def test_snapshot_that_holds_lost_entries_is_kept(tmp_path: Path) -> None:
    """[STORE-34] The shutdown marker, which would reveal the loss, is gone too."""
    directory = tmp_path / "data"
    run_node(directory, writes=10, take_snapshot=True)
    (directory / MARKER).unlink()
    content = (directory / FIRST).read_bytes()
    (directory / FIRST).write_bytes(content[: scan(content).records[-5].offset])
    assert run_node(restore_snapshot_as_advised(refusal_of(directory))) == 10


@pytest.mark.extended
def test_shutdown_marker_of_another_storage_is_ignored(stopped_node: Path, tmp_path: Path) -> None:
    """[STORE-33] A restore or a recovery gives the log a new storage id, and a lower revision."""
    store_with(tmp_path, append(1, *commands(3)))
    shutil.copy(stopped_node / "data" / MARKER, tmp_path)
    assert recovered_from(tmp_path).entries == commands(3)


def test_shutdown_marker_in_the_documented_format_is_read(tmp_path: Path) -> None:
    """[STORE-33] A release that changed the format would silently ignore the markers of version 1.3."""
    store_id = recovered_from(store_with(tmp_path, append(1, *commands(3)))).store_id
    fields = store_id + (1000).to_bytes(8)
    (tmp_path / MARKER).write_bytes(fields + crc32(fields).to_bytes(4))
    assert "of the 1,000 writes" in load_error(tmp_path)
