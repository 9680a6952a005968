"""Tests of which cluster's data a restore reads from an archive with several owners, and when it refuses."""

import shutil
from pathlib import Path

import pytest

from casty.archive import chains
from casty.archive.bucket import Folder
from casty.archive.records import OwnerRecords
from casty.archive.timelines import OwnerId, RestorePoint, Timeline
from casty.cli.main import main
from casty.raft.types import Index
from tests.archive.restoring import History, flip_a_bit, refusal, restored, until

FIRST = "01" * 16
SECOND = "02" * 16
DIRECTORY = f"{'ab' * 16}-1f"


def history_of(archive: Path, cluster: int, seconds: range, lineage: str = chains.MAIN) -> History:
    """Return a made-up log with one write at each of the given seconds, beginning at entry 2."""
    history = History(archive, cluster, lineage)
    for second in seconds:
        history.change(1000 * second)
    return history


@pytest.fixture
def first(tmp_path: Path) -> History:
    """Return the log of the archive's first owner, archived as one backup and one log segment.

    Entries 2 to 20 are dated at seconds 2 to 20.
    """
    history = history_of(tmp_path / "archive", 1, range(2, 21))
    history.write_chain(2500, 2, [20])
    return history


def backup(history: History, verb: str, *options: str) -> int:
    return main(["backup", verb, str(history.archive), *options])


def take_over_by_restore(history: History, index: int) -> None:
    records = OwnerRecords(Folder(history.archive))
    listing = records.list_archive()
    records.take_over(listing.current, OwnerId(SECOND), RestorePoint(listing.chains[-1].name, Index(index)))


def test_restore_follows_the_owner_of_the_requested_time(
    first: History, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-128] A restore uses the data of the cluster that owned the archive at the requested time.

    By default it uses the current owner, although the earlier owner's log is longer.
    """
    take_over_by_restore(first, 9)
    second = history_of(first.archive, 2, range(30, 40))
    second.write_chain(33_500, 5, [11])
    assert restored(first)[0] == second.items_at(11)
    assert restored(first, *until(35_500))[0] == second.items_at(7)
    assert restored(first, *until(15_500))[0] == first.items_at(15)
    assert restored(first, "--until-index", "4")[0] == first.items_at(4)
    assert restored(first, "--chain", FIRST)[0] == first.items_at(20)
    refusal(first, capsys, *until(25_000))
    assert backup(first, "verify") == 0
    assert [line for line in capsys.readouterr().out.splitlines() if line.startswith("Timeline")] == [
        "Timeline 0, earlier owner",
        f"Timeline 1, current owner {SECOND}, restored from chain 00000002 at entry 9",
    ]


def test_restore_point_stands_in_until_the_new_owner_has_a_chain(
    first: History, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-128] A second restore stops where the first did, if the restored cluster has archived nothing.

    Losing the disk again must not bring back the mistake that the first restore undid. If that cluster has
    archived a log but its backup is missing, the restore refuses and suggests the earlier point.
    """
    take_over_by_restore(first, 9)
    assert restored(first)[0] == first.items_at(9)
    assert restored(first, *until(15_500))[0] == first.items_at(15)
    assert backup(first, "verify") == 0
    assert "(no chain yet)" in capsys.readouterr().out

    second = history_of(first.archive, 2, range(30, 40))
    (second.write_chain(33_500, 5, [11]) / chains.BACKUP).unlink()
    assert "Use --chain 00000002 --until-index 9 " in refusal(first, capsys)


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["conflict", "fork", "second cluster", "damaged record"])
def test_ambiguous_archive_refuses_until_it_is_taken_over(
    cause: str, first: History, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-128] If an archive's owner is unclear, restoring and verifying need `--chain` to select a backup.

    They work without it again after `--take-over`, once the new owner has uploaded a backup.
    """
    if cause == "conflict":
        OwnerRecords(Folder(first.archive)).mark_conflict(Timeline(0), OwnerId(FIRST))
    elif cause == "damaged record":
        take_over_by_restore(first, 9)
        flip_a_bit(next(first.archive.glob("owner-*/record")))
    cluster = 2 if cause == "second cluster" else 1
    other = history_of(
        first.archive, cluster, range(30, 60), "fork0123abcd" if cause == "fork" else chains.MAIN
    )
    other.write_chain(33_500, 5, [31])

    for options in ([], until(5000), ["--until-index", "4"], ["--chain", "0000000"]):
        assert "The newest may be a copy's." in refusal(first, capsys, *options)
    assert backup(first, "list") == 0
    assert "need --chain, because" in capsys.readouterr().out
    assert backup(first, "verify") == 78
    assert "a restore would refuse" in capsys.readouterr().err
    assert backup(first, "verify", "--chain", "00000002") == 0
    assert restored(first, "--chain", "00000002")[0] == first.items_at(20)
    assert restored(first, "--chain", "00000005")[0] == other.items_at(31)

    assert backup(first, "take-over", f"{FIRST}-{DIRECTORY}") == 0
    assert "has no chain in the archive" in refusal(first, capsys)
    assert backup(first, "verify") == 78
    first.write_chain(70_000, 20, [])
    assert restored(first)[0] == first.items_at(20)
    assert backup(first, "verify") == 0
    assert "--chain" in refusal(first, capsys, *until(35_000))


def test_repeated_take_over_begins_one_timeline_unless_it_repairs_something(first: History) -> None:
    records = OwnerRecords(Folder(first.archive))
    for _ in range(2):
        assert backup(first, "take-over", f"{FIRST}-{DIRECTORY}") == 0
    current = records.list_archive().current
    assert (current.number, str(current.owner)) == (1, f"{FIRST}-{DIRECTORY}")
    records.mark_conflict(current, OwnerId(FIRST))
    assert backup(first, "take-over", f"{FIRST}-{DIRECTORY}") == 0
    assert records.list_archive().current.number == 2


def test_mistyped_take_over_changes_nothing(first: History, capsys: pytest.CaptureFixture[str]) -> None:
    (chain,) = first.archive.iterdir()
    for owner in ("", "n1", FIRST[:-1]):
        assert backup(first, "take-over", owner) == 64
    for location in (chain, chain / chains.START_MARKER):
        assert main(["backup", "take-over", str(location), FIRST]) == 64
    shutil.rmtree(chain)
    assert backup(first, "take-over", FIRST) == 78
    assert "the archive is empty" in capsys.readouterr().err
    assert not list(first.archive.iterdir())


@pytest.mark.parametrize(("index", "is_kept"), [(9, True), (20, False)])
def test_list_names_the_chain_that_holds_what_the_new_owner_lacks(
    index: int, is_kept: bool, first: History, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-127] `casty backup list` names a former owner's backup with data that the new owner lacks.

    Such a backup is kept until it is deleted by hand. It is named only if the new owner was restored from
    before the end of its log, and has a backup of its own.
    """
    (chain,) = first.archive.iterdir()
    take_over_by_restore(first, index)
    assert backup(first, "list") == 0
    assert "no longer need" not in capsys.readouterr().out  # it is still the only backup
    history_of(first.archive, 2, range(30, 40)).write_chain(33_500, 5, [11])
    assert backup(first, "list") == 0
    _, _, kept = capsys.readouterr().out.partition("no longer need:")
    assert kept.split() == ([chain.name] if is_kept else [])
