"""Tests `casty restore` and `casty backup verify` against a real S3 server."""

from pathlib import Path

import pytest

from casty.archive import chains
from casty.archive.bucket import open_bucket
from casty.cli.main import main
from tests.archive.restoring import History, until

pytestmark = [pytest.mark.real_time, pytest.mark.slow]


def test_a_restore_from_s3_is_exact_or_refuses(
    url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-128] A restore from S3 yields exactly the archived state, or refuses.

    A backup that is missing on the server is reported in the same way as one that is missing in an archive
    directory.
    """
    history = History(tmp_path / "archive")
    for index in range(2, 21):
        history.change(1000 * index)
    history.write_chain(2500, 2, [5, 12])
    (history.write_chain(10_500, 10, [20]) / chains.BACKUP).unlink()
    bucket = open_bucket(url)
    for file in history.archive.glob("*/*"):
        bucket.create(f"{file.parent.name}/{file.name}", file.read_bytes())

    command = ["restore", url, str(tmp_path / "new"), "--node-id", "n1"]
    assert main(command) == 78
    assert f"{chains.BACKUP}: missing" in capsys.readouterr().err
    assert main([*command, *until(7500)]) == 0
    assert "restored through entry 7." in capsys.readouterr().out
    assert main(["backup", "verify", url]) == 78
    assert "1 of 2 chains cannot be restored" in capsys.readouterr().err
