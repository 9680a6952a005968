"""Locates the fixtures of each minor release. This module also runs against 0.3."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple
from zipfile import ZipFile

import casty
from casty.base import platform
from casty.base.disk import Disk

FOLDER = Path(__file__).parent

DATA = Path("/data")
"""The data directory on a simulated disk."""


class Release(NamedTuple):
    """A minor release, with the paths of the files that it wrote."""

    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"

    @property
    def backup(self) -> Path:
        return FOLDER / f"v{self.major}_{self.minor}.backup"

    @property
    def directory(self) -> Path:
        """The data directory. It is compressed, because a log segment is padded with zeros."""
        return self.backup.with_suffix(".data.zip")

    @property
    def job_ids(self) -> Path:
        """The ids that the release gave to its jobs, by actor."""
        return self.backup.with_suffix(".jobs.json")

    @property
    def files(self) -> list[Path]:
        return [self.backup, self.directory, self.job_ids]

    def unpack_directory(self) -> None:
        """Copy the release's data directory to the simulated disk."""
        disk = _simulated_disk()
        disk.make_directory(DATA)
        with ZipFile(self.directory) as archive:
            for name in archive.namelist():
                fd = disk.create(DATA / name)
                disk.write(fd, archive.read(name), 0)
                disk.close(fd)


CURRENT = Release(*map(int, casty.__version__.split(".")[:2]))
RELEASES = sorted(Release(*map(int, file.stem[1:].split("_"))) for file in FOLDER.glob("v*.backup"))


def read_directory() -> dict[str, bytes]:
    """Return the contents of the simulated data directory, by file name."""
    disk = _simulated_disk()
    return {name: disk.read(DATA / name) for name in disk.names(DATA)}


def _simulated_disk() -> Disk:
    disk = platform.current().disk
    assert disk is not None, "this function must run in virtual time"
    return disk
