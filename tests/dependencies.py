"""Check that the Python packages which the tests need are installed.

This module imports only what comes with pytest. It is not in `tests.support`, which imports Casty.
"""

import sys
import tomllib
from importlib import metadata
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

PYPROJECT: Final = Path(__file__).parent.parent / "pyproject.toml"
OPTIONAL: Final = ("uvloop", "mypy", "basedpyright")
"""The packages whose tests are skipped without them; see `tests.support.needs`."""


def exit_if_missing() -> None:
    """Exit with installation instructions if a package is missing, instead of failing in every test module."""
    missing = [name for name in _list_required() if not _is_installed(name)]
    if missing:
        sys.exit(
            f"The tests need packages that are not installed for {sys.executable}: {', '.join(missing)}.\n"
            "In the root of the checkout, run `uv run pytest` or `./tools/dev test`.\n"
            "Or install the packages in a virtual environment, with pip 25.1 or newer:\n"
            "    pip install --editable . --editable ./conformance --group dev"
        )


def _list_required() -> list[str]:
    settings = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))
    names = ["casty", "casty-conformance"]
    for line in settings["project"]["dependencies"] + settings["dependency-groups"]["dev"]:
        requirement = Requirement(line)
        applies_here = requirement.marker is None or requirement.marker.evaluate()
        if applies_here and requirement.name not in OPTIONAL:
            names.append(requirement.name)
    return names


def _is_installed(name: str) -> bool:
    try:
        metadata.distribution(name)
    except metadata.PackageNotFoundError:
        return False
    return True
