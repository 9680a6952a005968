"""Write the node of the tutorial "Build a Raft node", or a mutant of it, into a directory."""

import re
from pathlib import Path
from typing import Final

from tests.mutants.edits import LIBRARY
from tests.mutants.table import Mutant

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
