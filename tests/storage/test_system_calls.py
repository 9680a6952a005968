"""The system calls made by file storage, as recorded by strace."""

import re
import sys
from pathlib import Path

import pytest

from tests.storage.directories import output_of

pytestmark = [pytest.mark.needs("strace"), pytest.mark.extended]

SCRIPT = """
import os, sys
from casty.raft.types import Write
from casty.storage.files import FileStorage
from casty.base.disk import Sizes
from tests.support.snapshots import save
from tests.storage.histories import ME, append, commands, compact, hard_state, snapshot

def say(what):
    os.write(1, (what + chr(10)).encode())

store = FileStorage.open(sys.argv[1], ME, sizes=Sizes(8192, 1024), threaded=False)
store.load()
for index in range(1, 40):
    say("write")
    store.write([append(index, *commands(1, 400)), hard_state(index)])
say("save")
save(store, snapshot(35))
say("write")
store.write([Write(0, snapshot=snapshot(35))])
say("close")
store.close()
"""


@pytest.fixture(scope="module")
def calls(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Run `SCRIPT` under strace, and return its system calls between its first and last output, one
    per line.
    """
    place = tmp_path_factory.mktemp("traced")
    trace = place / "trace"
    watched = "trace=openat,write,pwrite64,fdatasync,fsync,rename,unlink"
    command_line = [
        "strace",
        "-y",
        "-e",
        watched,
        "-o",
        str(trace),
        sys.executable,
        "-c",
        SCRIPT,
        str(place / "store"),
    ]
    output_of(command_line)
    lines = trace.read_text().splitlines()
    begin = next(number for number, line in enumerate(lines) if str(place) in line)
    return [line for line in lines[begin:] if str(place) in line or line.startswith("write(1<")]


def sections(calls: list[str], name: str) -> list[list[str]]:
    """Return one list of system calls for each time the script printed `name`, up to its next output."""
    found: list[list[str]] = []
    current: list[str] = []
    for line in calls:
        if line.startswith("write(1<"):
            current = []
            if f'"{name}' in line:
                found.append(current)
        else:
            current.append(line)
    return found


def file_of(line: str) -> str:
    """Return the path of the file descriptor in a line of strace output."""
    found = re.match(r"\w+\(\d+<(.*?)>", line)
    assert found is not None, line
    return found[1]


def count(lines: list[str], call: str) -> int:
    return sum(line.startswith(f"{call}(") for line in lines)


def test_each_write_is_one_write_and_one_fdatasync(calls: list[str]) -> None:
    """[STORE-8] A write is a `pwrite` and then an `fdatasync` of the same file, and more only if it starts a
    segment.
    """
    writes = sections(calls, "write")
    assert len(writes) == 40
    for lines in writes:
        assert count(lines, "fdatasync") == 1
    plain = [lines for lines in writes if not any(line.startswith("rename") for line in lines)][:-1]
    assert len(plain) > 30
    for lines in plain:
        first, second = lines
        assert first.startswith("pwrite64(")
        assert second.startswith("fdatasync(")
        assert file_of(first) == file_of(second)


def test_directory_is_synced_after_each_rename_or_unlink(calls: list[str]) -> None:
    """[STORE-9] The directory is synced right after each rename or unlink, before anything can depend on it."""
    changes = [n for n, line in enumerate(calls) if line.startswith(("rename(", "unlink("))]
    assert len(changes) > 6
    for number in changes:
        following = [line for line in calls[number + 1 :] if not line.startswith("openat(")]
        assert re.match(r"fsync\(\d+<.*/store>\) += 0", following[0])


def test_file_is_synced_before_it_is_renamed(calls: list[str]) -> None:
    """[STORE-9] A file is synced before it is renamed, so a file that has its final name is always complete."""
    published = [number for number, line in enumerate(calls) if line.startswith("rename(") and ".tmp" in line]
    assert len(published) >= 4
    for number in published:
        temporary = re.findall(r'"(.*?)"', calls[number])[0]
        assert re.match(rf"fsync\(\d+<{re.escape(temporary)}>\) += 0", calls[number - 1])


def test_old_segments_are_deleted_only_after_the_snapshot_is_logged(calls: list[str]) -> None:
    """[STORE-13] Segments are unlinked only after the `fdatasync` of the record that refers to the snapshot."""
    last = sections(calls, "write")[-1]
    kinds = [line.split("(")[0] for line in last]
    assert "unlink" in kinds
    assert kinds.index("fdatasync") < kinds.index("unlink")
    assert "fdatasync" not in kinds[kinds.index("unlink") :]


def test_a_store_is_durable_before_it_is_used(calls: list[str]) -> None:
    """[STORE-1] Creating a storage syncs the parent directory, the first segment and then the
    directory itself.
    """
    opening = calls[: next(number for number, line in enumerate(calls) if line.startswith("write(1<"))]
    synced = [file_of(line).rpartition("/traced0")[2] for line in opening if "fsync(" in line]
    assert synced == ["", "/store/0000000001.open.1.tmp", "/store"]


FAILING = """
import sys
from casty.errors import StorageError
from casty.storage.files import FileStorage
from tests.storage.histories import ME, append, commands

store = FileStorage.open(sys.argv[1], ME)
store.load()
for index in range(1, 9):
    try:
        store.write([append(index, *commands(1))])
        print("promised", index)
    except StorageError as error:
        print(error)
"""


def test_nothing_is_written_after_a_failed_fdatasync(tmp_path: Path) -> None:
    """[STORE-11] After a single EIO from the kernel, nothing more is written or synced."""
    trace = tmp_path / "trace"
    inject = ["-e", "trace=pwrite64,fdatasync", "-e", "inject=fdatasync:error=EIO:when=5"]
    store = tmp_path / "store"
    command_line = ["strace", "-y", *inject, "-o", str(trace), sys.executable, "-c", FAILING, str(store)]
    said = output_of(command_line)
    assert said[:3] == ["promised 1", "promised 2", "promised 3"]
    assert "[Errno 5]" in said[3]
    assert said[4:] == [f"the operation was not performed because the storage has stopped: {said[3]}"] * 4
    lines = [line for line in trace.read_text().splitlines() if "/store" in line]
    assert "(INJECTED)" in lines[-1]
