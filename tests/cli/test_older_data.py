"""A directory or a backup of Casty 0.2 is refused until it is converted, and no byte of it changes (STORE-3).

Casty 0.2.0 wrote the files in the archive: one node with replicated actors was backed up, and later killed.
"""

import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from casty.cli.exit_status import EXIT_CONFIG, EXIT_USAGE
from casty.cli.main import main
from casty.errors import UnusableStorageError
from casty.storage.formats import FORMAT
from casty.testing import check_backup
from tests.cli.commands import casty, casty_until
from tests.processes.nodes import ALONE, node

WORDS = (
    f"has format 4, and this version of Casty reads formats 5 to {FORMAT}. Keep it: an older version wrote it"
)


def state_of(folder: Path) -> dict[Path, object]:
    """Return the content and modification time of each path, which also reveals rewrites and
    temporary files.
    """
    return {
        path: (path.read_bytes() if path.is_file() else None, path.stat().st_mtime_ns)
        for path in (folder, *folder.rglob("*"))
    }


@pytest.fixture
def old(tmp_path: Path) -> Iterator[Path]:
    """Provide a folder with `data` and `backup` from Casty 0.2, and fail the test if anything in it changes."""
    folder = tmp_path / "old"
    with tarfile.open(Path(__file__).with_name("written_by_0_2.tar.gz")) as archive:
        archive.extractall(folder, filter="data")
    before = state_of(folder)
    yield folder
    assert state_of(folder) == before


@pytest.mark.parametrize(
    "command",
    [
        "node --persistence-dir {}/data",
        "node --persistence-dir {}/data --node-id n1",
        "recover {}/data --new-cluster --yes",
        "backup verify {}/backup",
    ],
)
def test_commands_refuse_data_from_casty_0_2(
    command: str, old: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([word.replace("{}", str(old)) for word in command.split()]) == EXIT_CONFIG
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert WORDS in err
    assert ("`casty restore` converts it" if "verify" in command else "--convert-to") in err


def test_check_backup_refuses_the_backup(old: Path) -> None:
    with pytest.raises(UnusableStorageError, match=WORDS):
        check_backup(old / "backup", lambda system: None)


@pytest.mark.extended
@pytest.mark.processes
async def test_a_new_backup_does_not_replace_the_old_one(old: Path, tmp_path: Path) -> None:
    """The old backup may be the only way to roll back to the older version."""
    async with node(tmp_path, *ALONE) as n1:
        await n1.ready()
        await casty_until(0, "status", n1.listen)
        done = await casty("backup", "create", str(old / "backup"), "--seeds", n1.listen)
    assert done.status == EXIT_USAGE
    assert WORDS in done.err
