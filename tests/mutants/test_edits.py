"""A mutant entry finds its code after a move, or fails with an error that names the entry."""

import ast
from pathlib import Path
from typing import Literal

import pytest

from tests.mutants import javascript
from tests.mutants.edits import DriftError, Edit, Library, Location
from tests.mutants.rename import renamed, update_addresses
from tests.mutants.table import JAVASCRIPT, LIBRARY_TABLES, TUTORIAL, Mutant, load
from tests.mutants.tutorial import write_node
from tests.support import for_each

ENTRIES = [mutant for table in LIBRARY_TABLES for mutant in load(table)]
CODE = """
class Log:
    def end(self, entries):
        if entries and self.base > 0 and self.open:
            return size(entries, first=self.base)
        match entries:
            case []:
                return 0
"""


def code_at(place: Location) -> str:
    """Return the source of the definition at `place` and of the next one, since an edit may insert code
    between.
    """
    return "\n".join(map(ast.unparse, place.nodes(2)))


@pytest.mark.slow
@for_each("mutant", ENTRIES, ids=lambda mutant: mutant.name)
def test_every_mutant_applies_and_changes_the_code(mutant: Mutant) -> None:
    apply_each_edit(mutant, Library())


@pytest.mark.extended
def test_every_mutant_of_the_tutorial_applies_and_changes_the_code(tmp_path: Path) -> None:
    write_node(tmp_path)
    for mutant in load(TUTORIAL):
        apply_each_edit(mutant, Library(tmp_path))


@pytest.mark.extended
def test_every_mutant_of_the_javascript_node_applies_and_changes_the_code(tmp_path: Path) -> None:
    for mutant in load(JAVASCRIPT):
        javascript.write_node(tmp_path, mutant)
        for edit in mutant.edits:
            assert (tmp_path / edit.at).read_bytes() != (javascript.SOURCE / edit.at).read_bytes(), mutant.name


def apply_each_edit(mutant: Mutant, library: Library) -> None:
    """Apply a mutant's edits, and assert that each one changes the code and leaves it valid."""
    for edit in mutant.edits:
        match = library.locate(edit)
        before = code_at(match.scope.place)
        library.change_at(match, edit)
        after = code_at(match.scope.place)
        ast.parse(after)
        assert after != before


def package(folder: Path, **modules: str) -> Library:
    for name, source in modules.items():
        (folder / f"{name}.py").write_text(source, encoding="utf-8")
    return Library(folder)


def edit(find: str, code: str = "", verb: Literal["replace", "before", "after"] = "replace") -> Edit:
    return Edit("bug", "log:Log.end", find, verb, code)


@pytest.mark.parametrize(
    ("change", "old", "new"),
    [
        (edit("self.base  >  0", "self.base"), "self.base > 0", "self.base"),
        (edit("self.base > 0"), " and self.base > 0", ""),
        (edit("first=self.base", "first=0\nlast=1"), "first=self.base", "first=0, last=1"),
        (edit("first=self.base"), ", first=self.base", ""),
        (edit("return 0"), "return 0", "pass"),
        (
            edit("case []:\n  return 0", "case 1:\n  return 2\ncase _:\n  pass"),
            "[]:\n                return 0",
            "",
        ),
        (edit("self.open", "x = 1", "before"), "        if entries", "        x = 1\n        if entries"),
        (edit("size(entries, first=self.base)", "x = 1", "after"), "base)\n", "base)\n            x = 1\n"),
    ],
)
def test_edit_changes_the_syntax_tree_as_specified(tmp_path: Path, change: Edit, old: str, new: str) -> None:
    library = package(tmp_path, log=CODE)
    wanted = CODE.replace(old, new)
    if change.find.startswith("case"):
        wanted = CODE.replace(
            "case []:\n                return 0", change.code.replace("\n  ", "\n                ")
        )
        wanted = wanted.replace("\ncase", "\n            case")
    assert library.source(library.change(change)) == ast.unparse(ast.parse(wanted)) + "\n"


@pytest.mark.parametrize(
    "modules",
    [
        {"log": "", "entries": CODE},
        {"entries": CODE.replace("class Log", "class Entries")},
        {"entries": "def end(self, entries):\n    return self.base > 0"},
        {"entries": CODE, "other": "class Other:\n    def end(self): return 1"},
    ],
    ids=["to another module", "to another class", "out of its class", "beside another of the same name"],
)
def test_edit_finds_its_target_after_the_code_has_moved(tmp_path: Path, modules: dict[str, str]) -> None:
    assert package(tmp_path, **modules).locate(edit("self.base > 0")).scope.module == "entries"


@pytest.mark.parametrize(
    ("modules", "find", "message"),
    [
        ({"log": CODE}, "self.base", "bug: log:Log.end has 'self.base' 2 times, not once"),
        ({"log": CODE, "other": CODE + "x = 1"}, "x = 1", "bug: log:Log.end has 'x = 1' 0 times, not once"),
        ({"a": CODE, "b": CODE}, "return 0", "bug: log:Log.end has 'return 0' 2 times, not once"),
        (
            {"a": "x = 1"},
            "return 0",
            "bug: log:Log.end, which does not exist, has 'return 0' 0 times, not once",
        ),
    ],
)
def test_missing_or_ambiguous_match_raises_an_error_naming_the_mutant(
    tmp_path: Path, modules: dict[str, str], find: str, message: str
) -> None:
    with pytest.raises(DriftError) as raised:
        package(tmp_path, **modules).change(edit(find))
    assert str(raised.value) == message


def test_rename_changes_only_the_code_fields_of_a_mutant_table() -> None:
    text = """
# end of the log
[end-of-log]
at = "raft.log:Log.end"
find = "log.end(ends, end=end)"
replace = '''
if end:
    log.stop()
'''
killed_by = ["end"]
"""
    wanted = text.replace("raft.log:Log.end", "raft.entries:Log.stop").replace(
        "log.end(ends, end=end)", "log.stop(ends, stop=stop)"
    )
    wanted = wanted.replace("if end:\n    log.stop()", "if stop:\n    log.end()")
    assert renamed(text, {"end": "stop", "stop": "end", "raft.log": "raft.entries"}) == wanted


def test_mutant_table_is_updated_with_the_location_of_moved_code(tmp_path: Path) -> None:
    table = tmp_path / "table.toml"
    row = '[{0}]\nat = "{1}"\nfind = "{2}"\nreplace = "None"\n'
    rows = (
        ("moved", "old.place:majority", "size // 2 + 1"),
        ("extracted", "quorum:majority_of", "size // 2 + 1"),
        ("lost", "old.place:majority", "no_such_name"),
    )
    table.write_text("".join(row.format(*each) for each in rows))
    library = package(tmp_path, quorum="def majority(size):\n    return size // 2 + 1")
    assert update_addresses(table, library) == ["lost: old.place:majority has 'no_such_name' 0 times, not once"]
    places = [edit.at for mutant in load(table) for edit in mutant.edits]
    assert places == ["quorum:majority", "quorum:majority", "old.place:majority"]


def test_mutant_entry_specifies_exactly_one_kind_of_edit(tmp_path: Path) -> None:
    table = tmp_path / "table.toml"
    table.write_text('[both]\nat = "raft.quorum:majority"\nremove = "1"\nreplace = "2"\n')
    with pytest.raises(ValueError, match="both: needs remove, or find and one of"):
        load(table)
