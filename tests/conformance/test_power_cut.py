"""A simulated power cut keeps everything that was synced, and possibly some later writes."""

import subprocess
import sys
from pathlib import Path

import pytest

from conformance.harness.node.disk import renamed
from conformance.harness.node.power_cut import CALLS, SurvivingFiles, power_cuts, restore, synced_paths
from conformance.outcome import Unsupported


def remains_of(tmp_path: Path, *calls: str) -> list[SurvivingFiles]:
    """Return the directory states that a power cut could leave during these strace lines.

    In `calls`, `~` stands for the parent of the data directory.
    """
    log = tmp_path / "log"
    log.write_text("".join(f"7 {call.replace('~', str(tmp_path))}\n" for call in calls))
    return [cut.remains for cut in power_cuts(log, tmp_path / "data")]


CREATED = ('mkdir("~/data", 0700) = 0', "fsync(3<~>) = 0")
OPENED = 'openat(AT_FDCWD<~>, "~/data/a.tmp", O_WRONLY|O_CREAT|O_TRUNC, 0600) = 5<~/data/a.tmp>'
STORE_A_FILE = """
import os, sys
data = sys.argv[1]
os.mkdir(data)
os.fsync(os.open(os.path.dirname(data), os.O_RDONLY))
file = os.open(f"{data}/a.tmp", os.O_WRONLY | os.O_CREAT)
os.write(file, b"one")
os.fsync(file)
os.rename(f"{data}/a.tmp", f"{data}/a")
os.fsync(os.open(data, os.O_RDONLY))
"""


def test_file_survives_when_its_parent_directories_are_synced(tmp_path: Path) -> None:
    calls = (
        *(CREATED[0], OPENED, r'write(5<~/data/a.tmp>, "a\0\"\33b", 5) = 5'),
        *("fsync(5<~/data/a.tmp>) = 0", 'rename("~/data/a.tmp", "~/data/a") = 0', "fsync(6<~/data>) = 0"),
    )
    whole = {".": None, "a": b'a\0"\x1bb'}
    assert remains_of(tmp_path, *calls) == [{}, {".": None, "a.tmp": b""}, whole]
    first, *_ = power_cuts(tmp_path / "log", tmp_path / "data")
    assert first.until == (tmp_path / "log").stat().st_size, "the parent directory was never synced"
    assert remains_of(tmp_path, *calls, "fsync(3<~>) = 0") == [{}, {".": None, "a.tmp": b""}, whole]
    first, _, last = power_cuts(tmp_path / "log", tmp_path / "data")
    assert first.until < last.until
    restore(last.remains, tmp_path / "data")
    assert (tmp_path / "data" / "a").read_bytes() == whole["a"]


def test_power_cut_may_leave_a_renamed_unsynced_file_empty(tmp_path: Path) -> None:
    calls = (*CREATED, OPENED, 'write(5<~/data/a.tmp>, "one", 3) = 3', 'rename("~/data/a.tmp", "~/data/a") = 0')
    assert remains_of(tmp_path, *calls) == [{}, {".": None}, {".": None, "a.tmp": b""}, {".": None, "a": b""}]


def test_power_cut_may_keep_an_unlink_but_lose_the_replacement_file(tmp_path: Path) -> None:
    calls = (
        *(*CREATED, OPENED, 'write(5<~/data/a.tmp>, "one", 3) = 3', "fsync(5<~/data/a.tmp>) = 0"),
        *("fsync(6<~/data>) = 0", 'openat(AT_FDCWD<~>, "data/b", O_CREAT|O_WRONLY, 0600) = 7<~/data/b>'),
        *("fsync(7<~/data/b>) = 0", 'unlink("~/data/a.tmp") = 0'),
    )
    log = tmp_path / "log"
    assert remains_of(tmp_path, *calls)[2:] == [
        {".": None, "a.tmp": b""},
        {".": None, "a.tmp": b"one"},
        {".": None, "a.tmp": b"one", "b": b""},
        {".": None, "b": b""},
    ]
    empty = next(cut for cut in power_cuts(log, tmp_path / "data") if cut.remains == {".": None})
    assert log.read_text()[empty.until :].startswith("7 unlink"), (
        "the empty state is possible again after the removal"
    )


def test_synchronous_writes_need_no_sync(tmp_path: Path) -> None:
    calls = (
        *(*CREATED, 'openat(6<~/data>, "log", O_WRONLY|O_CREAT|O_DSYNC, 0600) = 5<~/data/log>'),
        *("fsync(6<~/data>) = 0", 'pwrite64(5<~/data/log>, "two" <unfinished ...>'),
        "<... pwrite64 resumed>, 3, 1) = 3",
    )
    assert remains_of(tmp_path, *calls)[-1] == {".": None, "log": b"\0two"}


@pytest.mark.parametrize(
    ("calls", "content"),
    [
        (['pwritev2(5<~/data/a.tmp>, [{iov_base="one", iov_len=3}], 1, 0, RWF_DSYNC) = 3'], b"one"),
        (['pwritev2(5<~/data/a.tmp>, [{iov_base="RWF_DSYNC", iov_len=9}], 1, 0, 0) = 9'], b""),
        (['write(5<~/data/a.tmp>, "one", 3) = 3', "syncfs(6<~/data>) = 0"], b"one"),
        (['write(5<~/data/a.tmp>, "one", 3) = 3', "sync() = 0"], b"one"),
    ],
    ids=["RWF_DSYNC", "no flag", "syncfs", "sync"],
)
def test_data_can_be_made_durable_without_fsync(tmp_path: Path, calls: list[str], content: bytes) -> None:
    remains = remains_of(tmp_path, *CREATED, OPENED, "fsync(6<~/data>) = 0", *calls)
    assert remains[-1] == {".": None, "a.tmp": content}


@pytest.mark.needs("strace")
@pytest.mark.processes
@pytest.mark.parametrize("name", ["études \udce9", '"it\'s" = <a, 1> \\'], ids=["accents", "punctuation"])
def test_trace_is_understood_in_any_directory_and_behind_a_symbolic_link(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    link = tmp_path / f"link to {name}"
    link.symlink_to(tmp_path / name)
    data = link / "data"
    log = tmp_path / "log"
    strace = ["strace", "-f", "-y", "-o", str(log), "-e", f"trace={CALLS}", "-e", "raw=read,readv"]
    subprocess.run([*strace, sys.executable, "-IS", "-c", STORE_A_FILE, data], check=True, timeout=60)

    assert power_cuts(log, data)[-1].remains == {".": None, "a": b"one"}
    assert synced_paths(log, data) == {data.resolve(), data.resolve() / "a.tmp"}
    assert renamed(log, data) == [(data / "a.tmp", data / "a")]
    assert renamed(log, tmp_path / "elsewhere") == []


def test_power_cut_analysis_is_unsupported_if_strace_shows_no_writes(tmp_path: Path) -> None:
    with pytest.raises(Unsupported, match="strace does not show"):
        remains_of(tmp_path, *CREATED, OPENED, "fsync(5<~/data/a.tmp>) = 0")


WRITTEN = 'write(5<~/data/a.tmp>, "one", 3) = 3'
MAPPED = "mmap(NULL, 4096, PROT_READ|PROT_WRITE, MAP_SHARED, 5<~/data/a.tmp>, 0) = 0x7f00"


def test_power_cut_analysis_is_unsupported_for_mmap_writes(tmp_path: Path) -> None:
    """Writes through `mmap` are unsupported, unless the file is never synced and so none of it must survive."""
    syncs = "fsync(5<~/data/a.tmp>) = 0", "msync(0x7f00, 4096, MS_SYNC) = 0"
    for sync in syncs:
        with pytest.raises(Unsupported, match=r"a\.tmp by mmap"):
            remains_of(tmp_path, *CREATED, OPENED, WRITTEN, MAPPED, sync)
    left = remains_of(tmp_path, *CREATED, OPENED, WRITTEN, MAPPED, "fsync(6<~/data>) = 0")
    assert left[-1] == {".": None, "a.tmp": b""}
    for old, new in (("|PROT_WRITE", ""), ("SHARED", "PRIVATE"), ("data", "other")):
        assert remains_of(tmp_path, *CREATED, OPENED, WRITTEN, MAPPED.replace(old, new), *syncs)


def test_power_cut_analysis_is_unsupported_only_if_io_submit_changes_a_data_file(tmp_path: Path) -> None:
    submitted = "io_submit(0x7f00, 1, [{aio_lio_opcode=IOCB_CMD_PWRITE, aio_fildes=5<~/data/a.tmp>}]) = 1"
    for command in ("PWRITE", "PWRITEV", "FSYNC", "FDSYNC"):
        with pytest.raises(Unsupported, match="asynchronous I/O"):
            remains_of(tmp_path, *CREATED, OPENED, WRITTEN, submitted.replace("PWRITE", command))
    for old, new in (("PWRITE", "PREAD"), ("~/data", "~/other")):
        assert remains_of(tmp_path, *CREATED, OPENED, WRITTEN, submitted.replace(old, new))


@pytest.mark.parametrize(
    ("call", "is_sync"),
    [
        ("fdatasync(5<~/data/a.tmp>) = 0", True),
        ("msync(0x7f00, 4096, MS_SYNC) = 0", True),
        ("msync(0x7f00, 4096, MS_ASYNC) = 0", False),
        ("fsync(5<~/data/a.tmp>) = -1 EIO (Input/output error)", False),
        ("sync_file_range(5<~/data/a.tmp>, 0, 0, SYNC_FILE_RANGE_WRITE) = 0", False),
    ],
)
def test_only_calls_that_make_a_file_durable_are_syncs(tmp_path: Path, call: str, is_sync: bool) -> None:
    log, data = tmp_path / "log", tmp_path / "data"
    log.write_text(f"7 {MAPPED}\n7 {call}\n".replace("~", str(tmp_path)))
    assert list(synced_paths(log, data)) == [data / "a.tmp"] * is_sync
    assert not synced_paths(log, data, log.stat().st_size)
