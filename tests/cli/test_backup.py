"""`casty restore` and `casty recover` make a new cluster from files, or leave everything as it was."""

import io
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from casty.cli.main import main
from casty.raft.types import ClusterId, Configuration, Index, Millis, NodeId, ServerId, Snapshot, StoreId, Term
from casty.raft_host.apply.snapshot_format import SnapshotData
from casty.raft_host.disk.file_formats import FORMATS
from casty.raft_host.disk.restore import begin_new_cluster
from casty.replicated.store.state_machine import Batch, Store, Writes
from casty.storage import snapshots
from casty.storage.files import FileStorage
from casty.storage.records import Chain, RecordType
from tests.cli.commands import NOT_FOUND
from tests.cluster.harness import BOUND, append, node
from tests.raft_host.harness import Lines, Members, Notes
from tests.support.snapshots import with_data

OLD = (ServerId(NodeId("n1"), StoreId(bytes(16))), ServerId(NodeId("n2"), StoreId(bytes(16))))
SNAPSHOT = with_data(Snapshot(Index(7), Term(3), OLD, Configuration(ClusterId(bytes(16)), OLD)), b"state")


def in_store(place: Path) -> tuple[Snapshot, bytes]:
    """Return the snapshot in a data directory, and its data."""
    with closing(FileStorage.open(place, None)) as store:
        snapshot = store.load().snapshot
        assert snapshot is not None
        return snapshot, store.read_chunk(snapshot, 0, snapshot.size)


def backup_of(path: Path, store: Iterator[bytes] | None, callback: bytes | None = None) -> bytes:
    data = SnapshotData(store, callback).whole()
    file = snapshots.begin_file(path, snapshot := with_data(SNAPSHOT, data), FORMATS)
    file.append(data)
    snapshots.name_file(path, file, snapshot)
    return path.read_bytes()


def files(place: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in place.rglob("*") if path.is_file()}


def test_a_backup_begins_a_new_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """[RESTORE-1] The cluster id and the only voter are new, so no node of the old cluster can take part."""
    began = time.time()
    backup_of(tmp_path / "backup", None, b"state")
    assert main(["restore", str(tmp_path / "backup"), str(tmp_path / "new"), "--node-id", "m1"]) == 0
    assert "node m1 restored through entry 7" in capsys.readouterr().out
    found, data = in_store(tmp_path / "new")
    assert data == b"state"
    assert found.last_included_index >= began * 1e6 - 1
    assert found.configuration.ancestors == SNAPSHOT.configuration.cluster_id
    assert [voter.node_id for voter in found.configuration.voters] == ["m1"]
    assert found.configuration.cluster_id != SNAPSHOT.configuration.cluster_id


@pytest.mark.parametrize(
    ("file", "directory", "node_id", "status", "text"),
    [
        ("damaged", "new", "m1", 78, "damaged: not a valid backup: "),
        ("text", "new", "m1", 78, "text: not a valid backup: "),
        ("newer", "new", "m1", 78, "newer: has format 9, and this version of Casty reads formats 5 to 8"),
        ("missing", "new", "m1", 78, f"missing: {NOT_FOUND}"),
        ("backup", "used", "m1", 78, "used: not empty; expected an empty directory"),
        ("backup", "text", "m1", 78, "text: "),
        ("backup", "new", "m 1", 64, "a node id must be"),
    ],
)
def test_a_restore_that_cannot_work_writes_nothing(
    file: str,
    directory: str,
    node_id: str,
    status: int,
    text: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """[PERSIST-5] A failed restore prints one line with the reason, and changes no file."""
    backup_of(tmp_path / "backup", None, b"state")
    (tmp_path / "damaged").write_bytes((tmp_path / "backup").read_bytes()[:-1] + b"E")
    (tmp_path / "text").write_text("no backup")
    (tmp_path / "newer").write_bytes(Chain().append(RecordType.SNAPSHOT, b"\x91\x09"))
    (tmp_path / "used").mkdir()
    (tmp_path / "used" / "file").touch()
    before = files(tmp_path)
    assert main(["restore", str(tmp_path / file), str(tmp_path / directory), "--node-id", node_id]) == status
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert text in err
    assert files(tmp_path) == before


@pytest.mark.parametrize("answer", ["", "n2\n", "yes\n"])
def test_recover_must_be_confirmed_by_typing_the_node_id(
    answer: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Recovery may lose commands, so a habitual "yes" is not enough to confirm it."""
    place = tmp_path / "n1"
    begin_new_cluster(place, NodeId("n1"), Term(3), SNAPSHOT, [b"state"], ())
    first = in_store(place)
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    assert main(["recover", str(place), "--new-cluster"]) == 1
    assert "not confirmed" in capsys.readouterr().err
    assert in_store(place) == first

    monkeypatch.setattr("sys.stdin", io.StringIO("n1\n"))
    assert main(["recover", str(place), "--new-cluster"]) == 0
    found, data = in_store(place)
    assert data == b"state"
    assert found.configuration.cluster_id != first[0].configuration.cluster_id
    assert in_store(tmp_path / "n1.before-recovery") == first

    assert main(["recover", str(place), "--new-cluster", "--yes"]) == 78
    assert "left by an earlier recovery" in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_recovery_preserves_log_indexes_and_actor_state(has_snapshot: bool, tmp_path: Path) -> None:
    """[RESTORE-2] Old indexes survive repeated recoveries, the actors keep their state, and new indexes are
    higher.
    """
    place, members = tmp_path / "n1", Members()
    indexes: list[int] = []
    for number in range(3):
        members(system := node(size=1, node_id="n1", persistence_dir=place))
        async with system:
            await system.wait_ready(BOUND)
            assert members["n1"].indexes == indexes[has_snapshot:]
            notes = system.ref("notes", Notes)
            await notes.ask(number, timeout=BOUND)
            await append([system], number)
            indexes.append(members["n1"].indexes[-1])
            assert await notes.ask(Lines(), timeout=BOUND) == members["n1"].seen == list(range(number + 1))
            if has_snapshot and number == 0:
                assert await system.create_snapshot()
        assert main(["recover", str(place), "--new-cluster", "--yes"]) == 0
        shutil.rmtree(tmp_path / "n1.before-recovery")
    assert indexes == sorted(set(indexes))


def test_only_the_directory_of_a_node_is_recovered(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """`casty recover` does not even create a lock file in a directory that belongs to no node."""
    (tmp_path / "file").touch()
    assert main(["recover", str(tmp_path), "--new-cluster", "--yes"]) == 78
    assert main(["recover", str(tmp_path / "none"), "--new-cluster", "--yes"]) == 78
    assert capsys.readouterr().err.count("not the data directory of a node\n") == 2
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


@pytest.mark.platforms("linux", "darwin", reason="creates a symbolic link, which needs a privilege on Windows")
def test_a_recovery_follows_a_link_and_refuses_a_mount_point(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new directory is created on the same disk as the old one, which must then be renamed."""
    place = tmp_path / "disk" / "n1"
    place.parent.mkdir()
    begin_new_cluster(place, NodeId("n1"), Term(3), SNAPSHOT, [b"state"], ())
    (tmp_path / "link").symlink_to(place)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "is_mount", lambda self: self == place)
        assert main(["recover", str(tmp_path / "link"), "--new-cluster", "--yes"]) == 78
    assert "a mount point cannot be renamed; copy" in capsys.readouterr().err
    assert main(["recover", str(tmp_path / "link"), "--new-cluster", "--yes"]) == 0
    assert sorted(path.name for path in place.parent.iterdir()) == ["n1", "n1.before-recovery"]
    assert (tmp_path / "link").is_symlink()


def test_a_new_file_system_counts_as_empty(tmp_path: Path) -> None:
    backup_of(tmp_path / "backup", None, b"state")
    (tmp_path / "disk" / "lost+found").mkdir(parents=True)
    assert main(["restore", str(tmp_path / "backup"), str(tmp_path / "disk"), "--node-id", "m1"]) == 0
    assert in_store(tmp_path / "disk")[1] == b"state"


@pytest.mark.platforms("linux", "darwin", reason="Windows has no user ids or file modes")
def test_the_new_files_belong_to_the_owner_of_the_directory(tmp_path: Path) -> None:
    """Root may run the commands for a node that runs as another user. Without root, only the mode is tested."""
    owner = (4711, 4712) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    backup_of(tmp_path / "backup", None, b"state")
    place = tmp_path / "disk" / "n1"
    place.mkdir(parents=True)
    place.chmod(0o750)
    os.chown(place, *owner)
    assert main(["restore", str(tmp_path / "backup"), str(place), "--node-id", "n1"]) == 0
    (place / "lock").unlink()
    assert main(["recover", str(place), "--new-cluster", "--yes"]) == 0
    assert {(path.stat().st_uid, path.stat().st_gid) for path in place.parent.rglob("*")} == {owner}
    assert place.stat().st_mode & 0o777 == 0o750


def store_with(keys: dict[bytes, bytes | None]) -> Iterator[bytes] | None:
    writes = Writes()
    writes.keys = keys
    store = Store()
    store.apply(Batch(b"", bytes(16), Millis(86_400_000), writes).encode())
    return store.snapshot()


def test_verify_shows_what_a_backup_holds(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    keys = [b"acart/1", b"acart/2", b"astock", b"a$lease/reports", b"s1", b"s2"]
    backup_of(tmp_path / "backup", store_with(dict.fromkeys(keys, b"")), bytes(2048))
    assert main(["backup", "verify", str(tmp_path / "backup")]) == 0
    first, _, *rest = capsys.readouterr().out.splitlines()
    assert first == "backup is intact: the state after entry 7"
    assert rest == [
        "last write of a replicated actor: 1970-01-02 00:00:00 UTC",
        f"cluster: {'0' * 32}, voters n1, n2",
        "apply callback: 2.0 KiB",
        "replicated actors 'cart': 2",
        "replicated actors 'stock': 1",
        "outbox: 0 waiting messages, 0 dead letters, 0 timers",
        "idempotency keys: 0",
        "leases: 1, sessions: 2",
    ]


def test_verify_refuses_every_other_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "backup"
    good = backup_of(path, None, b"state")
    keys = (b"oletter", b"ycart\0key", b"a$jobs/Mail")
    invalid = [iter([b"\xc1"]), *(store_with({key: b"\x01"}) for key in keys)]
    for content, text in [
        (good[:-1], "the file is truncated"),
        (b"a letter\n" * 100, "not a valid backup"),
        *((good[:size], "not a valid backup") for size in range(0, len(good), 17)),
        *(
            (good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :], "not a valid backup")
            for at in (0, 40, len(good) - 1)
        ),
        *((backup_of(path, store), "but the content is invalid") for store in invalid),
    ]:
        path.write_bytes(content)
        assert main(["backup", "verify", str(path)]) == 78
        out, err = capsys.readouterr()
        assert not out
        assert text in err
