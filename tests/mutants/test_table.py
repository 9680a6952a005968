"""Tests of the tables' bookkeeping."""

import shutil
from pathlib import Path

from tests.mutants.library import CLASSIC_BUGS
from tests.mutants.table import JAVASCRIPT, LIBRARY_TABLES, TUTORIAL, load, path_of, record_seeds


def test_every_table_belongs_to_a_check() -> None:
    """Otherwise, its mutants would never run. `mechanical.toml` holds only labels."""
    tables = {*Path(__file__).parent.glob("*.toml")} - {path_of("mechanical")}
    assert tables == {*LIBRARY_TABLES, TUTORIAL, JAVASCRIPT}
    assert {mutant.name for mutant in load(path_of("library"))} <= {*CLASSIC_BUGS}


def test_recording_a_mutants_seed_count_replaces_the_previous_one(tmp_path: Path) -> None:
    table = shutil.copy(path_of("core"), tmp_path / "table.toml")
    before = load(table)
    for mutant in (before[0], before[-1]):
        record_seeds(table, mutant.name, 12345)
        record_seeds(table, mutant.name, 0)
    after = load(table)
    assert [mutant.edits for mutant in after] == [mutant.edits for mutant in before]
    assert [mutant.name for mutant in after if mutant.seeds == 0] == [before[0].name, before[-1].name]
