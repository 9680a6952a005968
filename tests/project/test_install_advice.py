"""Casty is installed by path, because its name on PyPI belongs to an unrelated project."""

import re

import pytest

from tests.support import ROOT

NAME = r"casty(?:-conformance)?"
BY_NAME = re.compile(
    rf"(?:pipx? install|uv add|uvx)(?: [\w-]+)* ['\"]?{NAME}(?![\w/-]| @ )"  # a command without a location
    rf"|\b{NAME}(?:\[[\w,-]+\]| ?[~>=]= ?\d)"  # a requirement with extras or a version
    rf"|dependencies = \[[^\]]*\"{NAME}\""  # a project's dependencies
)


@pytest.mark.extended
def test_no_page_message_or_project_requires_casty_by_name() -> None:
    files = [*ROOT.glob("*.md"), ROOT / "pyproject.toml"]
    for folder in ("casty", "conformance", "spec"):
        for pattern in ("*.md", "*.py", "*.toml", "Containerfile"):
            files.extend((ROOT / folder).rglob(pattern))
    found = [(file, advice) for file in files for advice in BY_NAME.findall(file.read_text(encoding="utf-8"))]
    assert found == []
