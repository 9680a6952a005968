"""Tests that `casty restore` from a backup archive is exact, or else refuses and leaves nothing behind."""

import errno
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

from casty.archive import chains
from casty.archive.bucket import Folder
from casty.archive.coverage import Target
from casty.archive.restore import Replay
from casty.base.directory_handle import DirectoryHandle
from casty.base.disk import Disk
from casty.cli.main import main
from casty.cluster import backup_file
from casty.errors import UnusableStorageError
from casty.raft.types import (
    Entry,
    Index,
    Millis,
)
from casty.raft_host.apply.skips import name_of
from casty.raft_host.entries import MARK
from casty.replicated.store.state_machine import Batch, Writes
from casty.storage.files import FileStorage
from casty.wire import store_formats
from tests.archive.restoring import (
    START,
    History,
    flip_a_bit,
    refusal,
    restore_command,
    restored,
    until,
)


@pytest.fixture(autouse=True)
def _no_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable syncing to disk for speed. These tests write hundreds of files, and simulate no power failure."""
    for name in ("sync", "sync_data", "sync_directory"):
        monkeypatch.setattr(Disk, name, lambda self, file: None)
    monkeypatch.setattr(DirectoryHandle, "sync", lambda self: None)


@pytest.fixture
def history(tmp_path: Path) -> History:
    """Return a log whose entries 2 to 20 each write one key. Entry N is dated N seconds after `START`."""
    made = History(tmp_path / "archive")
    for index in range(2, 21):
        made.change(1000 * index)
    return made


def segment(folder: Path, first: int) -> Path:
    return folder.parent / chains.segment_name(folder.name, first)


def random_writes(random: Random) -> Writes:
    writes = Writes()
    if random.random() < 0.2:
        writes.delete_prefix(b"~%d" % random.randrange(10))
    for _ in range(5):
        writes.keys[b"~%d" % random.randrange(100)] = random.choice([None, random.randbytes(2000)])
    return writes


@pytest.mark.parametrize("seed", range(6))
def test_any_time_gives_exactly_its_state_or_a_refusal(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-128] A restore to any time gives exactly the state at that time, or refuses.

    It may refuse only if the test has deleted or damaged a file of the random archive.
    """
    monkeypatch.setattr(backup_file, "CHANGES_BYTES_MAX", 20_000)
    random = Random(seed)
    history = History(tmp_path / "archive")
    times = [0]
    for _ in range(29):
        times.append(times[-1] + random.choice([0, 1, 2]))
        if len(times) < 30 and random.random() < 0.15:
            history.elect()
        else:
            history.change(times[-1], random_writes(random))
    history.write_chain(0, 1, [4, 8, 12])
    history.write_chain(times[9] + random.randrange(4), 10, [15, 20])
    history.write_chain(times[19] + random.randrange(4), 20, [25, 30])
    if seed % 3:
        file = random.choice(sorted(history.archive.glob("*/[!a]*")))  # any but a start marker
        (Path.unlink if seed % 3 == 1 else flip_a_bit)(file)
    reached = 0
    for time in range(times[-1]):
        target = Target(until=START + time)
        with (
            suppress(UnusableStorageError),
            backup_file.open_archive(Folder(history.archive), target) as (backup, _),
        ):
            assert dict(backup.data.with_prefix(b"~")) == history.items_at(sum(each <= time for each in times))
            reached += 1
    assert reached if seed % 3 else reached == times[-1]


@pytest.mark.parametrize(
    ("options", "index"),
    [
        ([], 20),
        (until(2500), 2),
        (until(6999), 6),
        (until(7000), 7),
        (until(19_999), 19),
        (["--until-index", "13"], 13),
        (["--resume"], 20),
    ],
)
def test_a_restore_stops_at_its_target_and_is_paused_unless_resumed(
    options: list[str], index: int, history: History
) -> None:
    """[REPAIR-3] A restore gives the state at `--until` or `--until-index`, or else the latest state.

    The restored actors are paused, unless `--resume` is given.
    """
    history.write_chain(2500, 2, [5, 9, 12])
    history.write_chain(10_500, 10, [15, 20])
    assert restored(history, *options) == (history.items_at(index), [])


def test_restored_entries_keep_their_terms(history: History) -> None:
    """[ACTOR-128] Restored log entries keep their Raft terms, which an apply callback may have stored."""
    history.elect()
    history.command(b"\x01")
    history.elect()
    history.change(24_000)
    history.write_chain(19_000, 19, [22, 24])
    assert restore_command(history) == 0
    with closing(FileStorage.open(history.archive.parent / "new" / "n1", None)) as storage:
        found = storage.load()
        assert found.snapshot is not None
        log = storage.read_entries(Index(found.snapshot.last_included_index + 1), 1 << 30)
    assert [entry.term for entry in log] == [1, 2, 2, 3, 3, 3]  # the last entry is the pause
    assert found.hard_state.term == 3


def test_the_latest_state_may_be_in_an_older_chain(history: History) -> None:
    """A restore uses an older backup if the log after it reaches further than the newest backup and its log.

    This happens when the leader extends the old log while it uploads a new backup, and then dies.
    """
    history.write_chain(2500, 2, [12])
    history.write_chain(10_500, 10, [])
    assert restored(history)[0] == history.items_at(12)
    assert restored(history, *until(11_500))[0] == history.items_at(11)


def test_an_idle_period_between_chains_is_not_a_hole(tmp_path: Path) -> None:
    """A time between the end of one backup's log and the next backup can be restored if nothing changed then.

    Here the only log entry in that gap is a new leader's no-op.
    """
    history = History(tmp_path / "archive")
    history.change(1000)
    history.elect()
    history.change(9000)
    history.write_chain(0, 1, [2])
    history.write_chain(8000, 3, [4])
    assert restored(history, *until(5000))[0] == history.items_at(2)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (until(2499), "is before the archive begins"),
        (until(8000), "Use --until-index 8 for the last state before the hole, or --until-index 12 for"),
        (until(11_999), "is in a hole"),
        (until(20_000), "the archive has no change after"),
        (["--until-index", "10"], "entry 10 is not in the archive"),
        (["--until-index", "21"], "entry 21 is not in the archive"),
        (["--chain", "other"], "no chain with 'other' in its name"),
    ],
)
def test_a_target_outside_the_archive_is_refused_with_what_there_is(
    options: list[str], text: str, history: History, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-128] A restore to a point that the archive does not cover is refused.

    The error shows what it does cover, in the table that `casty backup list` prints.
    """
    history.write_chain(2500, 2, [5, 8])
    history.write_chain(12_500, 12, [20])
    assert main(["backup", "list", str(history.archive)]) == 0
    table = capsys.readouterr().out
    assert table.splitlines()[2:] == [
        "  00000002  2027-01-15T08:00:02.500Z  2027-01-15T08:00:07.999Z  2 to 8",
        "  (hole: the entries between 8 and 12 are missing)",
        "  0000000c  2027-01-15T08:00:12.000Z  2027-01-15T08:00:19.999Z  12 to 20",
    ]
    error = refusal(history, capsys, *options)
    assert text in error
    assert error.endswith(table)


@pytest.mark.parametrize("first", [3, 6, 10])
@pytest.mark.parametrize("harm", ["missing", "damaged"])
def test_a_bad_segment_stops_only_the_restores_that_need_it(
    first: int, harm: str, history: History, capsys: pytest.CaptureFixture[str]
) -> None:
    """A missing or damaged log segment makes restores beyond it fail, while earlier points still restore.

    The loss of the very last segment leaves no trace, but a restore to a time in it is refused anyway.
    """
    file = segment(history.write_chain(2500, 2, [5, 9, 20]), first)
    (Path.unlink if harm == "missing" else flip_a_bit)(file)
    error = refusal(history, capsys, *until(15_000))
    assert restored(history, "--until-index", str(first - 1))[0] == history.items_at(first - 1)
    if (first, harm) == (10, "missing"):
        assert "the archive has no change after" in error
        return
    assert f"{file.name}: {harm}" in error
    assert f"can be restored up to --until-index {first - 1} " in refusal(history, capsys)
    assert main(["backup", "verify", str(history.archive)]) == 78
    assert f"{file.name}: {harm}" in capsys.readouterr().err


@pytest.mark.parametrize("harm", ["flipped", "zeroed", "truncated", "emptied"])
@pytest.mark.parametrize(
    ("old_ends", "new_ends", "damaged", "readable"),
    [
        ([8, 20], [], "old", 10),
        ([8, 20], [15], "old", 15),
        ([12, 20], [12, 13], "old", 13),
        ([12, 13], [12, 20], "new", 13),
        ([12, 15], [12, 20], "new", 15),
        ([12, 15], [12, 20], "unfinished", 15),
        ([8, 12], [12, 20], "old", 20),
        ([12, 15, 18, 20], [12], "unfinished", 20),
    ],
)
def test_chain_with_a_damaged_end_has_an_unknown_length(
    old_ends: list[int],
    new_ends: list[int],
    damaged: str,
    readable: int,
    harm: str,
    history: History,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """[ACTOR-128] With one of two overlapping chains damaged, a restore is complete or says how to proceed."""
    old = history.write_chain(2500, 2, old_ends)
    new = history.write_chain(10_500, 10, new_ends)
    if damaged == "unfinished":
        (new / chains.BACKUP).unlink()
    file = max((old if damaged == "old" else new).glob("log-*"))
    if harm == "flipped":
        flip_a_bit(file)
    else:
        data = file.read_bytes()
        file.write_bytes({"zeroed": bytes(len(data)), "truncated": data[:-20], "emptied": b""}[harm])

    if readable == 20:
        assert restored(history)[0] == history.items_at(20)
        assert f"has damage: {file.parent.name}" in capsys.readouterr().out
        return
    error = refusal(history, capsys)
    assert f"--until-index {readable} " in error
    assert "to (unknown)" in error
    assert restored(history, "--until-index", str(readable))[0] == history.items_at(readable)
    for options in (["--until-index", "19"], until(19_000)):
        assert "cannot reach" in refusal(history, capsys, *options)
    assert main(["backup", "verify", str(history.archive)]) == 78
    assert "1 of 2 chains cannot be restored" in capsys.readouterr().err


@pytest.mark.parametrize("harm", ["missing", "damaged"])
def test_an_older_chain_does_not_silently_replace_a_bad_backup(
    harm: str, history: History, capsys: pytest.CaptureFixture[str]
) -> None:
    history.write_chain(2500, 2, [12])
    file = history.write_chain(10_500, 10, [20]) / chains.BACKUP
    (Path.unlink if harm == "missing" else flip_a_bit)(file)
    error = refusal(history, capsys)
    assert f"{chains.BACKUP}: {harm}" in error
    assert "Use --until-index 12 " in error
    assert f"{chains.BACKUP}: {harm}" in refusal(history, capsys, *until(15_000))
    assert restored(history, "--until-index", "12")[0] == history.items_at(12)
    assert main(["backup", "verify", str(history.archive)]) == 78


@pytest.mark.parametrize("replacement", ["a symbolic link", "a named pipe"])
@pytest.mark.parametrize(
    "name", ["", chains.BACKUP, f"{chains.SEGMENT_PREFIX}{11:020}"], ids=["chain", "backup", "segment"]
)
@pytest.mark.platforms("linux", "darwin", reason="Windows has no mkfifo, and links need a privilege")
def test_links_and_pipes_are_reported_as_damage(
    name: str, replacement: str, history: History, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-129] An archive file that was replaced by a symbolic link or a named pipe is reported as damaged.

    The link points to the intact file, so the test fails if a reader follows it.
    """
    history.write_chain(2500, 2, [12])
    path = history.write_chain(10_500, 10, [20]) / name
    moved = path.rename(tmp_path / "moved")
    if replacement == "a symbolic link":
        path.symlink_to(moved)
    else:
        os.mkfifo(path)
    problem = f"{path.name}: damaged: it is {replacement}"
    assert main(["backup", "list", str(history.archive)]) == 0
    assert problem in capsys.readouterr().out
    assert main(["backup", "verify", str(history.archive)]) == 78
    assert problem in capsys.readouterr().err
    refusal(history, capsys, "--until-index", "20")
    assert restored(history, "--until-index", "9")[0] == history.items_at(9)


@pytest.mark.platforms("linux", "darwin", reason="on Windows, links need a privilege")
def test_an_older_chain_does_not_silently_replace_a_linked_one(
    history: History, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-129] If the newest backup's folder is a symbolic link, a restore refuses to use an older backup.

    The error gives the `--until-index` that selects the older one explicitly.
    """
    history.write_chain(2500, 2, [12])
    chain = history.write_chain(10_500, 10, [20])
    chain.symlink_to(chain.rename(tmp_path / "moved"))
    assert "Use --until-index 12 " in refusal(history, capsys)


@pytest.mark.parametrize(
    ("cluster", "base", "callback", "problem"),
    [
        (2, 10, None, "it is a backup of the cluster 0202"),
        (1, 5, None, "it belongs to another chain: it ends at entry 5"),
        (1, 10, b"a copy's state", "it belongs to another chain: it ends at entry 10"),
    ],
    ids=["another cluster", "older", "another size"],
)
def test_backup_of_another_chain_is_refused(
    cluster: int,
    base: int,
    callback: bytes | None,
    problem: str,
    history: History,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """[ACTOR-129] Restoring and verifying fail if a backup file was overwritten with another valid backup."""
    other = History(tmp_path / "other", cluster)
    other.entries = history.entries
    shutil.copy(other.write_chain(0, base, [], callback) / chains.BACKUP, history.write_chain(10_500, 10, []))
    assert problem in refusal(history, capsys)
    assert main(["backup", "verify", str(history.archive)]) == 78
    assert problem in capsys.readouterr().err


@pytest.mark.parametrize(
    "harm",
    [
        "missing",
        "damaged",
        pytest.param("pipe", marks=pytest.mark.platforms("linux", "darwin", reason="needs mkfifo")),
    ],
)
def test_lost_start_marker_does_not_prevent_a_restore(harm: str, history: History) -> None:
    """[ACTOR-129] A restore succeeds even if the file that describes the backup is missing or unreadable."""
    marker = history.write_chain(10_500, 10, [20]) / chains.START_MARKER
    (flip_a_bit if harm == "damaged" else Path.unlink)(marker)
    if harm == "pipe":
        os.mkfifo(marker)
    assert restored(history)[0] == history.items_at(20)


def test_backup_that_is_replaced_during_a_restore_is_refused(history: History) -> None:
    """[ACTOR-129] A restore fails if the backup file is swapped for another valid one after it was selected.

    The test deletes the small file that describes the backup (its start marker), which would otherwise reveal
    the swap.
    """
    older = history.write_chain(2500, 2, [])
    chain = history.write_chain(10_500, 10, [])
    (chain / chains.START_MARKER).unlink()
    replay = Replay.of(Folder(history.archive), Target())
    shutil.copy(older / chains.BACKUP, chain)
    with pytest.raises(UnusableStorageError, match="replaced while"):
        list(replay.backup())


@pytest.mark.extended
def test_damage_at_the_end_of_a_large_backup_is_found(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A restore fails cleanly if a large backup is damaged near its end.

    Listing the archive reads only the beginning of a backup, so the damage is found after the restore has begun
    to write files.
    """
    history = History(tmp_path / "archive")
    flip_a_bit(history.write_chain(0, 1, [], Random(0).randbytes(3 << 20)) / chains.BACKUP, -1000)
    assert main(["backup", "list", str(history.archive)]) == 0
    assert f"{chains.BACKUP}: damaged" in refusal(history, capsys)
    assert main(["backup", "verify", str(history.archive)]) == 78


def test_an_unfinished_upload_does_no_harm(history: History, capsys: pytest.CaptureFixture[str]) -> None:
    history.write_chain(2500, 2, [12, 20])
    (history.write_chain(10_500, 10, [20]) / chains.BACKUP).unlink()
    assert restored(history)[0] == history.items_at(20)
    assert restored(history, *until(15_000))[0] == history.items_at(15)
    assert main(["backup", "verify", str(history.archive)]) == 0
    assert "The archive is intact: read 1 chain in full." in capsys.readouterr().out


@pytest.mark.parametrize(("cluster", "lineage"), [(2, chains.MAIN), (1, "fork0123abcd")])
def test_the_operator_chooses_between_histories(
    cluster: int, lineage: str, history: History, capsys: pytest.CaptureFixture[str]
) -> None:
    """If an archive holds two different histories, a restore refuses until `--chain` selects one.

    That includes times before the second history's first backup, because the two may have diverged earlier.
    """
    history.write_chain(2500, 2, [20])
    other = History(history.archive, cluster, lineage)
    other.change(30_000)
    other.write_chain(30_000, 2, [])
    for options in ([], until(5000)):
        error = refusal(history, capsys, *options)
        assert "the archive has 2 histories" in error
    first, second = (
        line.removeprefix("History ") for line in error.splitlines() if line.startswith("History ")
    )
    assert restored(history, "--chain", first)[0] == history.items_at(20)
    assert restored(history, "--chain", second)[0] == other.items_at(2)


def test_commands_without_a_time_need_an_index(history: History, capsys: pytest.CaptureFixture[str]) -> None:
    """[RESTORE-2] `--until` is refused if commands for the apply callback were logged around that time.

    Unlike actors' writes, those commands have no timestamp. The error gives the range of `--until-index` values
    to choose from.
    """
    history.command(b"\x01")
    history.command(b"\x02")
    history.change(30_000)
    history.change(31_000)
    history.write_chain(2500, 2, [21, 24], b"state")
    assert "from --until-index 20 to --until-index 22" in refusal(history, capsys, *until(25_000))
    assert restored(history, *until(19_999))[1] == []
    assert restored(history, "--until-index", "21")[1] == [(21, b"\x01")]
    assert restored(history, *until(30_000))[1] == [(21, b"\x01"), (22, b"\x02")]


def test_a_later_backup_may_hold_later_commands(history: History, capsys: pytest.CaptureFixture[str]) -> None:
    history.command(b"\x01")
    history.change(30_000)
    history.write_chain(2500, 2, [21], b"before")
    history.write_chain(26_000, 21, [22], b"after")
    error = refusal(history, capsys, *until(25_000))
    assert "commands for the apply callback have no time" in error
    assert "use --until-index 21 to keep all of them" in error
    assert restored(history, *until(26_000))[0] == history.items_at(20)


@pytest.mark.parametrize("is_readable", [False, True])
def test_a_batch_that_the_cluster_skipped_must_be_skipped_again(
    is_readable: bool, history: History, capsys: pytest.CaptureFixture[str]
) -> None:
    """[COMMIT-5] If the cluster skipped a log entry, a restore fails unless `--skip-entries` names it too.

    This holds even if the entry is readable, because the later writes were made to a state without it.
    """
    before = history.revision
    if is_readable:
        history.change(21_000)
    else:
        history.command(MARK + b"\x01")
    name = name_of(Index(21), history.entries[-1])
    history.revision = before
    history.elect()
    history.change(23_000)
    history.write_chain(2500, 2, [23])
    assert name in refusal(history, capsys)
    assert "nothing was skipped" in refusal(history, capsys, "--skip-entries", "21:1:00000000")
    assert restored(history, "--skip-entries", name)[0] == history.items_at(20) | {b"~23": b"value"}


def test_a_batch_without_effect_does_not_end_the_restore(history: History) -> None:
    """[REPLICA-3] `casty restore --until` does not stop at a later-dated log entry that never took effect.

    The cluster rejected that entry's writes, so its timestamp says nothing about the entries after it.
    """
    history.command(Batch(b"\1" * 16, b"\2" * 16, Millis(START + 99_000), Writes()).encode())
    history.change(22_000)
    history.change(23_000)
    history.write_chain(2500, 2, [23])
    assert restored(history, *until(22_500))[0] == history.items_at(22)


@pytest.mark.parametrize("base", [1, 2])
@pytest.mark.parametrize("number", [5, 99])
def test_the_store_format_is_kept_or_refused(
    base: int, number: int, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """[FORMAT-3] A restore keeps the version of the stored data's format, and refuses an unsupported version.

    The switch to that version may be in the backup or in the log that follows it.
    """
    history = History(tmp_path / "archive")
    writes = Writes()
    writes.keys[store_formats.KEY] = store_formats.encode(number)
    history.change(0, writes)
    history.change(1000)
    with monkeypatch.context() as patch:
        patch.setattr(store_formats, "supported", lambda: (4, number))
        history.write_chain(0, base, [3])
    if number == 5:
        assert restored(history)[0] == history.items_at(3)
    else:
        assert "the data has store format 99" in refusal(history, capsys)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("exists", [False, True])
def test_an_interrupted_restore_leaves_nothing(
    number: int, exists: bool, history: History, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An interrupted restore removes the files that it has written.

    A destination directory that already existed, such as a mount point, remains and is empty.
    """
    history.write_chain(2500, 2, [5, 20])
    directory = history.archive.parent / "new" / "n1"
    if exists:
        directory.mkdir(parents=True)
    read_log = chains.read_log

    def interrupted(bucket: Folder, chain: str, after: int) -> Iterator[list[Entry]]:
        yield next(read_log(bucket, chain, after))
        signal.raise_signal(number)

    monkeypatch.setattr(chains, "read_log", interrupted)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores SIGINT
    try:
        assert restore_command(history) == 130
    finally:
        signal.signal(signal.SIGINT, previous)
    assert list(directory.iterdir()) == [] if exists else not directory.parent.exists()


@pytest.mark.platforms("linux", "darwin", reason="needs chown")
def test_the_files_belong_to_the_owner_of_the_directory(history: History) -> None:
    """Restored files get the owner of the destination directory, so root can restore for another user.

    The files that `--take-over` adds to the archive do not stay with root either. When the test does not run as
    root, the expected owner is the current user.
    """
    owner = (4711, 4712) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    chain = history.write_chain(2500, 2, [20])
    directory = history.archive.parent / "new" / "n1"
    directory.mkdir(parents=True)
    os.chown(directory, *owner)
    os.chown(chain, *owner)
    assert restore_command(history, "--take-over") == 0
    (record,) = history.archive.glob("owner-*/record")
    created = [*directory.iterdir(), record.parent, record]
    assert {(path.stat().st_uid, path.stat().st_gid) for path in created} == {owner}


@pytest.mark.parametrize(
    ("options", "status", "text"),
    [
        (["--until", "2026-12-29T14:05"], 64, "needs a time zone"),
        (["--until", "yesterday"], 64, "--until must be a time such as"),
        (["--skip-entries", "7"], 64, "INDEX:TERM:CHECKSUM"),
        ([], 78, "the archive has no complete backup"),
    ],
)
def test_bad_input_gets_a_clear_error(
    options: list[str], status: int, text: str, history: History, capsys: pytest.CaptureFixture[str]
) -> None:
    assert text in refusal(history, capsys, *options, status=status)


def test_a_time_is_not_ignored_for_a_backup_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "file").touch()
    assert main(["restore", str(tmp_path / "file"), str(tmp_path / "new"), "--node-id", "n1", *until(0)]) == 64
    assert "need an archive" in capsys.readouterr().err


@pytest.mark.parametrize("pattern", [chains.BACKUP, "log-*11", "log-*16"])
def test_read_error_names_the_file_and_another_chain_can_be_selected(
    pattern: str, history: History, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-128] EIO stops a restore without counting as damage, and `--chain` avoids the file."""
    old = history.write_chain(2500, 2, [12])
    (file,) = history.write_chain(10_500, 10, [15, 20]).glob(pattern)
    read_at = Disk.read_at

    def read_with_bad_sector(disk: Disk, fd: int, offset: int, size: int) -> bytes:
        if os.path.samestat(os.fstat(fd), file.stat()):
            raise OSError(errno.EIO, "Input/output error")
        return read_at(disk, fd, offset, size)

    monkeypatch.setattr(Disk, "read_at", read_with_bad_sector)
    error = refusal(history, capsys)
    assert f"{file}: Input/output error" in error
    assert "--chain" in error
    assert "damaged" not in error
    assert restored(history, "--chain", old.name)[0] == history.items_at(12)
    assert restored(history, "--chain", old.name, *until(7000))[0] == history.items_at(7)
