"""`tools/constraints.txt` pins every dependency. To update it, run `./tools/dev pin`."""

from __future__ import annotations

import re
import tomllib
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support import ROOT

CONSTRAINTS = (ROOT / "tools" / "constraints.txt").read_text()
PINS = [Requirement(line) for line in CONSTRAINTS.splitlines() if not line.startswith("#")]


def read_declared_requirements() -> list[Requirement]:
    lines: list[str] = []
    for directory in (ROOT, ROOT / "conformance"):
        settings = tomllib.loads((directory / "pyproject.toml").read_text())
        lines += settings["build-system"]["requires"]
        lines += settings["project"]["dependencies"]
        for extra in settings["project"].get("optional-dependencies", {}).values():
            lines += extra
        for group in settings.get("dependency-groups", {}).values():
            lines += group
    return [Requirement(line) for line in lines]


def find_unpinned(requirements: list[Requirement], environment: dict[str, str]) -> list[str]:
    """List the requirements that apply in a marker environment, but have no pin that satisfies them."""

    def applies(requirement: Requirement) -> bool:
        return requirement.marker is None or requirement.marker.evaluate(environment)

    versions = {pin.name: str(pin.specifier).removeprefix("==") for pin in PINS if applies(pin)}
    unpinned = []
    for requirement in filter(applies, requirements):
        version = versions.get(canonicalize_name(requirement.name))
        if version is None or not requirement.specifier.contains(version, prereleases=True):
            unpinned.append(str(requirement))
    return unpinned


def test_constraints_are_exact_versions_without_urls() -> None:
    assert "://" not in CONSTRAINTS
    assert [pin for pin in PINS if not re.fullmatch(r"==[\w.]+", str(pin.specifier))] == []


@pytest.mark.parametrize("python", ["3.12", "3.13", "3.14", "3.15"])
def test_every_declared_dependency_is_pinned(python: str) -> None:
    environment = {"python_version": python, "python_full_version": f"{python}.0"}
    assert find_unpinned(read_declared_requirements(), environment) == [], "run ./tools/dev pin"


def test_the_dependencies_of_installed_tools_are_pinned() -> None:
    pinned = {pin.name for pin in PINS}
    requirements = [
        Requirement(line)
        for distribution in metadata.distributions()
        if canonicalize_name(distribution.name) in pinned
        for line in distribution.requires or ()
    ]
    assert requirements
    assert find_unpinned(requirements, {"extra": ""}) == [], "run ./tools/dev pin"
