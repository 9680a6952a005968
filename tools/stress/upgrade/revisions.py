"""Finds and exports the git revisions that the compatibility policy covers."""

import io
import re
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

VERSION_FILE: Final = "casty/base/version.py"

_ASSIGNMENT: Final = re.compile(r'^__version__\b.*= "(\d+)\.(\d+)\.(\d+)([^"]*)"', re.MULTILINE)


class RevisionError(Exception):
    """A revision cannot be tested against the checkout."""


@dataclass(frozen=True, order=True)
class Version:
    """A version of Casty. One with a suffix, such as 0.5.0.dev0, sorts before its release."""

    major: int
    minor: int
    patch: int
    is_release: bool = True
    suffix: str = ""

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}.{self.patch}{self.suffix}"


@dataclass(frozen=True)
class Revision:
    """A commit and the version of Casty in it."""

    commit: str
    version: Version


def refusal(version: Version, checkout: Version) -> str | None:
    """Return why the policy does not let two versions share a cluster, or None if it does."""
    if not _is_same_or_adjacent(version, checkout):
        return f"only the same or an adjacent minor version can share a cluster with the checkout's {checkout}"
    return None


def version_in(tree: Path) -> Version:
    """Return the version of the `casty` package in a directory."""
    version = _parse_version((tree / VERSION_FILE).read_bytes())
    if version is None:
        raise RevisionError(f'{tree / VERSION_FILE} must contain a line such as __version__ = "0.5.0"')
    return version


def resolve(repository: Path, name: str) -> Revision:
    """Return the revision with this name, or raise RevisionError if it is unknown or not covered."""
    try:
        output = _git(repository, "rev-parse", "--verify", "--end-of-options", f"{name}^{{commit}}")
    except RevisionError as error:
        raise RevisionError(f"{name} is not a commit; check the name or fetch it ({error})") from None
    commit = output.decode().strip()
    version = _version_at(repository, commit)
    if version is None:
        raise RevisionError(f"{name} has no version in {VERSION_FILE}; choose a later revision")
    reason = refusal(version, version_in(repository))
    if reason is not None:
        raise RevisionError(f"{name} is Casty {version}, but {reason}")
    return Revision(commit, version)


def newest_release(repository: Path) -> Revision:
    """Return the latest commit in the history of HEAD that set the version to a covered release."""
    checkout = version_in(repository)
    is_shallow = _git(repository, "rev-parse", "--is-shallow-repository").strip() == b"true"
    for commit in _git(repository, "rev-list", "--topo-order", "HEAD", "--", VERSION_FILE).decode().split():
        version = _version_at(repository, commit)
        previous = _version_at(repository, f"{commit}^")
        if previous is None and is_shallow:
            # The oldest commit of a shallow clone appears to add every file, so it would pass for a release.
            raise RevisionError("this clone is too shallow to find a release; run `git fetch --unshallow`")
        if version is None or version == previous:
            continue
        if version.is_release and refusal(version, checkout) is None:
            return Revision(commit, version)
    raise RevisionError(f"no release in the history can share a cluster with {checkout}; name a revision")


def export(repository: Path, revision: Revision, tree: Path) -> None:
    """Write a revision's `casty` package into the directory `tree`."""
    data = _git(repository, "archive", "--format=tar", revision.commit, "casty")
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        archive.extractall(tree, filter="data")


def changed_modules(first: Path, second: Path) -> set[Path]:
    """Return the library modules that differ between two trees, or exist in only one."""
    return {path for path, _ in _modules(first) ^ _modules(second)}


def _is_same_or_adjacent(first: Version, second: Version) -> bool:
    return first.major == second.major and abs(first.minor - second.minor) <= 1


def _modules(tree: Path) -> set[tuple[Path, bytes]]:
    package = tree / "casty"
    paths = (path for path in package.rglob("*.py") if not path.is_relative_to(package / "docs"))
    return {(path.relative_to(tree), path.read_bytes()) for path in paths}


def _parse_version(source: bytes) -> Version | None:
    match = _ASSIGNMENT.search(source.decode())
    if match is None:
        return None
    major, minor, patch, suffix = match.groups()
    return Version(int(major), int(minor), int(patch), is_release=not suffix, suffix=suffix)


def _version_at(repository: Path, commit: str) -> Version | None:
    try:
        return _parse_version(_git(repository, "show", f"{commit}:{VERSION_FILE}"))
    except RevisionError:
        return None


def _git(repository: Path, *arguments: str) -> bytes:
    try:
        result = subprocess.run(["git", *arguments], cwd=repository, capture_output=True, check=False)
    except FileNotFoundError:
        raise RevisionError("git was not found; install it") from None
    if result.returncode != 0:
        raise RevisionError(f"git {arguments[0]}: {result.stderr.decode(errors='replace').strip()}")
    return result.stdout
