"""Generate mutants of the JavaScript node's Raft, log and snapshot code with Stryker."""

import hashlib
import json
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.conformance.v8_coverage import NODE, SOURCES

_NEED_PARENTHESES: Final = ("LogicalOperator", "BooleanLiteral")
"""The mutators whose replacement may bind less tightly than the original, as `a || b` does in `a && b && c`."""


class Mutation(NamedTuple):
    """The replacement of the characters from `start` to `end` in one file."""

    file: str
    line: int
    start: int
    end: int
    mutator: str
    original: str
    replacement: str
    find: str
    """The lines around the original, and enough lines before them to occur only once in the file."""
    replace: str
    """What the mutant has in place of `find`."""

    @property
    def name(self) -> str:
        """A short name that does not change when other code moves."""
        digest = hashlib.sha256(f"{self.find}\0{self.replace}".encode()).hexdigest()
        return f"{self.file.removesuffix('.mjs')}-{digest[:6]}"

    def write_node(self, folder: Path) -> Path:
        """Write a mutated copy of the node into `folder`, and return the path of its program."""
        shutil.copytree(NODE, folder, dirs_exist_ok=True)
        (folder / self.file).write_text(SOURCES[self.file].replace(self.find, self.replace), encoding="utf-8")
        return folder / "node.mjs"


def generate(folder: Path) -> list[Mutation]:
    """Install Stryker in `folder`, and return all of its mutants."""
    folder.mkdir(parents=True, exist_ok=True)
    for name in ("package.json", "stryker.mjs"):
        shutil.copy(Path(__file__).with_name(name), folder)
    subprocess.run(["npm", "install", "--ignore-scripts", "--no-audit", "--silent"], cwd=folder, check=True)
    printed = subprocess.check_output(["node", "stryker.mjs", *(NODE / file for file in SOURCES)], cwd=folder)
    return [_read_mutation(mutant) for mutant in json.loads(printed)]


def _read_mutation(mutant: dict[str, Any]) -> Mutation:
    file = Path(mutant["fileName"]).name
    source = SOURCES[file]
    lines = source.splitlines(keepends=True)
    first, last = mutant["location"]["start"], mutant["location"]["end"]
    start, end = (len("".join(lines[: each["line"]])) + each["column"] for each in (first, last))
    mutator, replacement = mutant["mutatorName"], mutant["replacement"]
    if mutator in _NEED_PARENTHESES:
        replacement = f"({replacement})"
    after = source[end : source.index("\n", end)]
    contexts = (source[len("".join(lines[:top])) : start].lstrip() for top in range(first["line"], -1, -1))
    original = source[start:end]
    before = next(each for each in contexts if source.count(each + original + after) == 1)
    find, replace = before + original + after, before + replacement + after
    return Mutation(file, first["line"] + 1, start, end, mutator, original, replacement, find, replace)
