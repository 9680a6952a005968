"""No message or page advises installing Casty by name, because `casty` on PyPI is another project."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support import ROOT

BY_NAME = re.compile(
    r"""
    casty(?:[-_]conformance)?\[[\w,\ -]+\]             # a requirement with extras
    | (?:pip[3x]?|uv|poetry|pdm)\ (?:tool\ |-\S+\ )*   # or an installer,
      (?:install|add)\s+
      (?:[^\s`#&;]+\ +)*?                              # other arguments,
      ["']?casty(?:[-_]conformance)?(?![\w/-])         # and a name that does not begin a path
    """,
    re.VERBOSE,
)


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("Run pip install casty.", True),
        ("pip install\ncasty-conformance", True),
        ("python -m pip -q install -U uvloop 'casty>=0.4'", True),
        ("uv add casty", True),
        ("install the extra casty[prometheus]", True),
        ("/opt/casty/bin/pip install '.[prometheus,uvloop]'", False),
        ("pip install ./casty casty/conformance", False),
        ("pip install . && casty demo", False),
    ],
)
def test_names_are_distinguished_from_paths(text: str, is_by_name: bool) -> None:
    assert bool(BY_NAME.search(text)) == is_by_name


@pytest.mark.extended
def test_nothing_advises_installing_casty_by_name() -> None:
    files: list[Path] = [*ROOT.glob("*.md"), ROOT / "pyproject.toml"]
    for directory in (".ci", ".github", "casty", "conformance", "spec", "tools"):
        files += [file for file in ROOT.glob(f"{directory}/**/*") if file.is_file() and file.suffix != ".pyc"]
    advice = [
        f"{file.relative_to(ROOT)}: {found}"
        for file in files
        for found in BY_NAME.findall(file.read_text(encoding="utf-8", errors="replace"))
    ]
    assert advice == []
