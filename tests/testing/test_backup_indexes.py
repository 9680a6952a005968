"""Tests of how `check_backup` and `casty backup verify` check the secondary indexes in a backup."""

import tracemalloc
from argparse import Namespace
from pathlib import Path

import pytest

import casty
from casty.base.sorted_map import SortedMap
from casty.cli.admin import verify
from casty.cli.admin.backup import back_up
from casty.cluster.backup_file import open_backup
from casty.errors import UnusableStorageError
from casty.replicated.store.index_keys import IndexKeys
from casty.testing import Cluster, check_backup, run
from tests.monitoring.test_indexes import EMAIL, Changed, Failing, Indexed, Renamed, TwoIndexes, User, users

BY_EMAIL = IndexKeys("user", "by_email")


def make_backup(file: Path, kind: type[User], *emails: str) -> Path:
    """Write a backup of the actors `user/0`, `user/1`, ... with these email addresses, and return its path."""

    async def main() -> None:
        system = await Cluster().start(1, users(kind))
        for number, email in enumerate(emails):
            await system.ref(f"user/{number}").ask(email)
        assert await back_up(system, Namespace(file=str(file))) == 0

    run(main)
    return file


def problems(backup: Path, kind: type[User]) -> list[str]:
    with pytest.raises(AssertionError) as raised:
        check_backup(backup, users(kind))
    assert EMAIL not in str(raised.value).lower()
    return str(raised.value).splitlines()[1:]


@pytest.fixture(scope="module")
def indexed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_backup(tmp_path_factory.mktemp("backup") / "file", Indexed, "a", EMAIL.upper(), "b")


@pytest.fixture(scope="module")
def unindexed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_backup(tmp_path_factory.mktemp("backup") / "file", User, EMAIL, "a", *[EMAIL] * 4)


@pytest.mark.parametrize("kind", [Indexed, TwoIndexes, Renamed, User])
def test_an_index_may_be_kept_added_renamed_or_removed(indexed: Path, kind: type[User]) -> None:
    assert check_backup(indexed, users(kind))["actors"] == 3


def test_a_method_that_was_changed_must_be_renamed(indexed: Path) -> None:
    """[ACTOR-118] `check_backup` reports an index method that no longer yields the stored entries, and advises
    a rename.
    """
    count, example = problems(indexed, Changed)
    assert count == "'user': 1 of 3 actors cannot be read"
    assert example.startswith("  user/1: its stored entries in the index user.by_email differ")
    assert "rename the method" in example


def test_duplicates_are_reported_only_for_a_unique_index(unindexed: Path) -> None:
    """[ACTOR-119] When users share an email address, `check_backup` lists them under a new unique index, but
    not under a new non-unique one.
    """
    summary, *examples = problems(unindexed, TwoIndexes)
    assert summary.startswith("the unique index user.by_email has duplicates (4)")
    assert examples == [f"  user/{number} has the same entry as user/0" for number in range(2, 6)]


def test_a_new_method_that_fails_is_reported_and_soon_given_up(unindexed: Path) -> None:
    """[ACTOR-121] `check_backup` reports a new index method that raises, and stops trying it after three
    failures.
    """
    summary, *examples = problems(unindexed, Failing)
    assert summary == "the index user.by_email cannot be built; the remaining actors were not tried"
    assert [each.split(":")[0].strip() for each in examples] == ["user/0", "user/2", "user/3"]
    assert all("raised ValueError at" in each for each in examples)


class ManyEntries(User):
    @casty.unique_index
    def by_alias(self) -> list[tuple[str, int]]:
        return [(self.email, number) for number in range(500)]


@pytest.mark.slow
def test_the_search_for_duplicates_does_not_keep_the_entries_in_memory(tmp_path: Path) -> None:
    """Checking a new unique index with 50,000 entries takes less than 1 MB of extra memory.

    A set of the entries, or even of their hashes, would take more than 4 MB.
    """
    backup = make_backup(tmp_path / "file", User, *map(str, range(100)))

    def peak_bytes(kind: type[User]) -> int:
        tracemalloc.start()
        try:
            check_backup(backup, users(kind))
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        return peak

    assert peak_bytes(ManyEntries) < peak_bytes(Indexed) + 1_000_000


def test_verify_summarizes_each_index(indexed: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert verify.verify(indexed) == 0
    assert "\nunique index 'user.by_email': 3 entries, " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("prefix", "error"),
    [
        (BY_EMAIL.entries, "differ from those listed"),
        (BY_EMAIL.reverse_entries, "differ from those listed"),
        (BY_EMAIL.state, "6 keys of an index that does not exist"),
    ],
)
def test_verify_refuses_an_index_with_a_missing_key(
    indexed: Path, monkeypatch: pytest.MonkeyPatch, prefix: bytes, error: str
) -> None:
    backup = open_backup(indexed)
    data = SortedMap()
    data.update(dict(backup.data.items(b"", b"\xff")))
    data.set(data.first(prefix) or b"", None)
    monkeypatch.setattr(verify, "open_backup", lambda *_: backup._replace(data=data))
    with pytest.raises(UnusableStorageError, match=error):
        verify.verify(indexed)
