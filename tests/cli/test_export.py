"""`casty export` writes every actor and row of a backup to a new SQLite file, or leaves nothing behind."""

from __future__ import annotations

import json
import sqlite3
import stat
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from casty.cli.main import main
from tests.support import ROOT


def query(database: Path, statement: str) -> list[Any]:
    with closing(sqlite3.connect(database)) as connection:
        return connection.execute(statement).fetchall()


@pytest.mark.parametrize("release", ["v0_3", "v0_4"])
def test_the_backups_of_earlier_releases_are_exported(release: str, tmp_path: Path) -> None:
    """[ACTOR-123]"""
    database = tmp_path / "shop.db"
    assert main(["export", str(ROOT / "tests" / "compatibility" / f"{release}.backup"), str(database)]) == 0
    assert list(tmp_path.iterdir()) == [database]
    assert stat.S_IMODE(database.stat().st_mode) == 0o600
    assert query(database, "PRAGMA integrity_check") == [("ok",)]
    items = query(database, 'SELECT value FROM "cart.items"')
    assert items
    assert all(json.loads(value)["$type"].endswith(":Item") for (value,) in items)
