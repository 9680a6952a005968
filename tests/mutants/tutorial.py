"""Write the node of the tutorial "Build a Raft node" into a directory, and print the path of its program.

With the name of an entry in `tutorial.toml`, write that mutant of the node instead.
"""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path
from typing import Final

from tests.mutants.edits import LIBRARY
from tests.mutants.table import TUTORIAL, Mutant, load

PAGE: Final = LIBRARY.parent / "conformance" / "TUTORIAL.md"
PRELOAD: Final = ("asyncio", "msgpack")
"""The modules that a fork server can import for the tutorial's node."""
_LISTING: Final = re.compile(r"^```python\n(# mynode/(\w+\.py)\n.*?)^```", re.DOTALL | re.MULTILINE)


def write_node(folder: Path, mutant: Mutant | None = None) -> Path:
    """Save the tutorial's listings in `folder`, apply `mutant` if given, and return the last step's script.

    Raises:
        DriftError: An edit does not match the listings exactly once.
    """
    page = PAGE.read_text(encoding="utf-8")
    listings: dict[Path, str] = {folder / name: code for code, name in _LISTING.findall(page)}
    for path, code in listings.items():
        path.write_text(code, encoding="utf-8")
    if mutant is not None:
        for path, code in mutant.changed(folder).items():
            (folder / path).write_text(code, encoding="utf-8")
    return list(listings)[-1]


def main() -> int:
    """Run the command line and return the exit status."""
    mutants = {mutant.name: mutant for mutant in load(TUTORIAL)}
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("directory", type=Path, help="an existing directory")
    parser.add_argument("mutant", nargs="?", choices=mutants)
    options = parser.parse_args()
    print(write_node(options.directory, mutants.get(options.mutant)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
