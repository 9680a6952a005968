"""Write a copy of the JavaScript node with one of the bugs in `javascript.toml`."""

import shutil
from pathlib import Path
from typing import Final

from tests.mutants.edits import LIBRARY, DriftError
from tests.mutants.table import Mutant

SOURCE: Final = LIBRARY.parent / "conformance" / "javascript"


def write_node(folder: Path, mutant: Mutant) -> Path:
    """Copy the node into `folder`, apply the edits of `mutant` as text, and return the path of its program.

    Raises:
        DriftError: The text that an edit looks for does not occur exactly once.
    """
    shutil.copytree(SOURCE, folder, dirs_exist_ok=True)
    for edit in mutant.edits:
        path = folder / edit.at
        source = path.read_text(encoding="utf-8")
        if (count := source.count(edit.find)) != 1:
            raise DriftError(f"{mutant.name}: {edit.at} has {edit.find!r} {count} times, not once")
        parts = {"replace": [edit.code], "before": [edit.code, edit.find], "after": [edit.find, edit.code]}
        path.write_text(source.replace(edit.find, "\n".join(parts[edit.verb])), encoding="utf-8")
    return folder / "node.mjs"
