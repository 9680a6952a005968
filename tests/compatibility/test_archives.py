"""Tests that backup archives of each format can be listed, verified, exported and restored."""

import asyncio
import gzip
import sqlite3
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import NamedTuple
from zipfile import ZipFile

import pytest

import casty
from casty import DistributedActorSystem, UnusableStorageError
from casty.archive import chains
from casty.archive.bucket import Folder
from casty.archive.records import OwnerRecords
from casty.base import platform
from casty.cli.main import main
from casty.testing import check_backup, run
from tests.archive.faulty_bucket import FaultyBucket
from tests.compatibility import catalog, ledger, shop
from tests.compatibility.catalog import Find
from tests.compatibility.releases import DATA, Release, releases_with, write_directory
from tests.compatibility.shop import Get
from tests.compatibility.write_since_0_6 import OTHER_CLUSTER


class State(NamedTuple):
    """A point in a saved archive, and the data that a restore to that point should yield.

    `lineage` names the branch of the archive's history: "main", or "fork" for a diverged copy.
    """

    lineage: str
    second: int | None
    """The time in seconds since 1970, or None for the end of the lineage."""
    cart_count: int
    product: str | None
    """The name of the only product, or None before there is one."""
    commands: list[str]

    def __str__(self) -> str:
        return f"{self.lineage}-{self.second or 'end'}"

    @property
    def until(self) -> datetime | None:
        return None if self.second is None else datetime.fromtimestamp(self.second, UTC)

    def history_in(self, archive: Path) -> str:
        """Return the value of `--chain` that selects the branch of `archive` in which this state lies."""
        _, cluster, lineage, _ = min(archive.glob(f"*-{self.lineage}*")).name.split("-")
        return f"{cluster}-{lineage}"

    def options(self, archive: Path) -> list[str]:
        """Return the `--chain` and `--until` options that select this state in `archive`."""
        options = ["--chain", self.history_in(archive)]
        if self.until is not None:
            options += ["--until", self.until.isoformat()]
        return options


STATES = [
    State("main", 20, 1, None, ["first"]),
    State("main", 30, 1, "apple", ["first"]),
    State("main", 40, 2, "apple", ["first"]),
    State("main", 80, 4, "apple", ["first"]),
    State("main", None, 5, "apricot", ["first", "second"]),
]

FORKING_RELEASE = Release(0, 5)
"""The only release that began a fork in the archive when it ran on a copy of a data directory."""

FORK_STATE = State("fork", None, 4, "avocado", ["first"])

ARCHIVING_RELEASES = releases_with(".archive.zip")

every_state = pytest.mark.parametrize(
    ("release", "state"), [*product(ARCHIVING_RELEASES, STATES), (FORKING_RELEASE, FORK_STATE)], ids=str
)
every_archive = pytest.mark.parametrize("release", ARCHIVING_RELEASES, ids=str)
since_0_6 = pytest.mark.parametrize("release", releases_with(".owners.zip"), ids=str)


@pytest.fixture
def archive(release: Release, tmp_path: Path) -> Path:
    """Unpack a release's archive, and return its directory."""
    with ZipFile(release.archive) as files:
        files.extractall(tmp_path / "archive")
    return tmp_path / "archive"


@pytest.fixture
def owners(release: Release, tmp_path: Path) -> Path:
    """Unpack a release's archive that has changed owners, and return its directory."""
    with ZipFile(release.owners) as files:
        files.extractall(tmp_path / "owners")
    return tmp_path / "owners"


def setup(system: DistributedActorSystem) -> list[str]:
    catalog.setup(system)
    ledger.setup(system)
    return shop.setup(system)


def test_every_released_format_has_a_fixture():
    """If this fails at a release, run `python -m tests.compatibility.write archive`, and commit the file."""
    expected = set(range(1, chains.FORMAT + 1))
    if "dev" in casty.__version__:  # The newest format may still change.
        expected.remove(chains.FORMAT)
    fixtures = [release.archive for release in ARCHIVING_RELEASES]
    fixtures += [release.commands for release in releases_with(".commands.zip")]
    for fixture in fixtures:
        with ZipFile(fixture) as files:
            log = files.read(next(name for name in files.namelist() if "/log-" in name))
        expected.discard(int.from_bytes(gzip.decompress(log).removeprefix(b"castyarc")[:4]))
    assert not expected


@every_archive
def test_every_chain_is_listed_under_its_history(
    release: Release, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["backup", "list", str(archive)]) == 0
    output = capsys.readouterr().out
    forks = 1 if release == FORKING_RELEASE else 0
    assert output.count("History ") == 1 + forks
    assert "hole" not in output
    found = list(archive.glob("[0-9]*-*"))
    assert len(found) == 2 + forks
    for chain in found:
        assert chain.name[-8:] in output


@every_archive
def test_verification_passes_until_a_part_is_lost(
    release: Release, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    counts = {"main": "2 chains"}
    if release == FORKING_RELEASE:
        counts["fork"] = "1 chain"
    for lineage, count in counts.items():
        assert main(["backup", "verify", str(archive), "--chain", lineage]) == 0
        assert f"read {count} in full" in capsys.readouterr().out
    min(archive.glob("*-main-*/log-*")).unlink()
    assert main(["backup", "verify", str(archive), "--chain", "main"]) == 78


@pytest.mark.parametrize("release", [FORKING_RELEASE], ids=str)
def test_a_restore_does_not_guess_between_the_lineages(
    archive: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["restore", str(archive), str(tmp_path / "data"), "--node-id", "n1"]) != 0
    assert "--chain" in capsys.readouterr().err
    assert main(["backup", "verify", str(archive)]) == 78
    assert "a restore would refuse" in capsys.readouterr().err


@every_state
def test_export_and_check_backup_see_the_selected_state(state: State, archive: Path, tmp_path: Path) -> None:
    assert main(["export", str(archive), str(tmp_path / "db"), *state.options(archive)]) == 0
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        assert database.execute('SELECT "count" FROM cart').fetchall() == [(state.cart_count,)]
        if state.product is not None:
            assert database.execute("SELECT name FROM product").fetchall() == [(state.product,)]
    counts = check_backup(archive, setup, until=state.until, chain=state.history_in(archive))
    assert counts["actors"] == (1 if state.product is None else 2)


@pytest.mark.extended
@every_state
@pytest.mark.slow_except("*-40", "*-end", "0.6-*")
def test_a_node_starts_from_the_selected_state(state: State, archive: Path, tmp_path: Path) -> None:
    directory = tmp_path / "data"
    assert main(["restore", str(archive), str(directory), "--node-id", "n1", *state.options(archive)]) == 0
    files = {file.name: file.read_bytes() for file in directory.iterdir()}

    async def check() -> None:
        await asyncio.sleep(200)  # The node's clock must not be behind the data.
        write_directory(DATA, files)
        system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=DATA)
        commands = setup(system)
        async with system:
            await system.wait_ready()
            assert commands == state.commands
            assert await system.ref("cart/counted").ask(Get("count")) == state.cart_count
            products = await system.ref("product/a").ask(Find("by_name"))
            assert products == ([] if state.product is None else [(state.product, "a")])

    run(check)


@since_0_6
def test_the_records_of_the_owners_are_read_as_they_were_written(owners: Path) -> None:
    """[ACTOR-126] An earlier release's records of which cluster owned the archive, and when, still have the
    same meaning.
    """
    records = OwnerRecords(Folder(owners))
    listing = records.list_archive()
    first, replacement, current = listing.timelines
    old_chain, new_chain = listing.chains
    assert (listing.chains_of(first), listing.chains_of(current)) == ([old_chain], [new_chain])
    assert replacement.owner == OTHER_CLUSTER
    assert replacement.restored_from == (old_chain.name, 3)
    assert listing.outlived == {first.number}
    assert listing.conflicts == {replacement.number}

    assert current.owner is not None
    assert current.owner.cluster == new_chain.cluster
    copy = current.owner._replace(directory="c0b1")
    for timelines in ((first,), listing.timelines):
        assert (
            records.register_directory(replace(listing, timelines=timelines), copy) == current.owner.directory
        )


@since_0_6
def test_an_export_sees_the_data_of_the_last_owner(owners: Path, tmp_path: Path) -> None:
    """[ACTOR-126] Exporting a release's archive that has changed owners gives the last owner's data."""
    assert main(["export", str(owners), str(tmp_path / "db")]) == 0
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        assert database.execute('SELECT "count" FROM cart').fetchall() == [(6,)]


@since_0_6
def test_a_recorded_clock_jump_refuses_the_times_that_it_makes_ambiguous(owners: Path) -> None:
    """[ACTOR-128] `check_backup` refuses a time at which, by an old archive's records, the clock ran ahead."""
    with pytest.raises(UnusableStorageError, match="run ahead of the real ones"):
        check_backup(owners, shop.setup, until=datetime.fromtimestamp(520, UTC))


since_2_0 = pytest.mark.parametrize(
    "release", [each for each in ARCHIVING_RELEASES if each >= Release(2, 0)], ids=str
)


def bucket_with(zip_file: Path) -> FaultyBucket:
    bucket = FaultyBucket()
    with ZipFile(zip_file) as files:
        bucket.objects.update({name: files.read(name) for name in files.namelist()})
    return bucket


@since_2_0
def test_a_backup_in_pieces_needs_its_last_piece(archive: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The states after second 60, which other tests restore, are in this backup's chain."""
    *earlier, last = sorted(archive.glob("*/backup-*"))
    assert earlier
    last.unlink()
    assert main(["backup", "verify", str(archive)]) == 78
    assert f"{last.name}: missing" in "".join(capsys.readouterr())


@since_2_0
def test_a_chain_that_has_caught_up_is_restored_although_the_older_one_is_cold(
    release: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-128]"""
    bucket = bucket_with(release.archive)
    monkeypatch.setattr(platform.Platform, "open_bucket", staticmethod(lambda url: bucket))
    older, newer = chains.chains_in(bucket)
    # Without its own log, only the marker shows that the newer chain has all the older one's entries.
    for name in bucket.names(newer.name):
        if name.startswith("log-"):
            del bucket.objects[f"{newer.name}/{name}"]
    bucket.cold = {name for name in bucket.objects if name.startswith(older.name)}
    assert main(["restore", "s3://backups/shop", str(tmp_path / "first"), "--node-id", "n1"]) == 0
    del bucket.objects[f"{newer.name}/caught-up"]
    assert main(["restore", "s3://backups/shop", str(tmp_path / "second"), "--node-id", "n1"]) == 78


@since_2_0
def test_the_labels_of_cold_records_say_what_the_records_say(release: Release) -> None:
    """[ACTOR-126]"""
    bucket = bucket_with(release.owners)
    expected = OwnerRecords(bucket).list_archive()
    bucket.cold = {name for name in bucket.objects if name.startswith(("owner-", "directories-"))}
    records = OwnerRecords(bucket)
    assert records.list_archive().timelines == expected.timelines

    first, _, current = expected.timelines
    assert current.owner is not None
    copy = current.owner._replace(directory="c0b1")
    assert records.register_directory(replace(expected, timelines=(first,)), copy) == current.owner.directory
