"""Locates the fixtures of each minor release."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

import casty
from casty.base import platform
from casty.base.disk import Disk

FOLDER = Path(__file__).parent

DATA = Path("/data")
"""The data directory on a simulated disk."""

MAPPED_FILES = ("checked", "running")
"""The files that a node maps into memory. On a simulated disk, only `Disk.map` can reach them."""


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
    def archive(self) -> Path:
        """The path of a ZIP file with the continuous backup that the release wrote. It exists from 0.5 on."""
        return self.backup.with_suffix(".archive.zip")

    @property
    def owners(self) -> Path:
        """The path of a ZIP file with an archive that has changed owners. It exists from 0.6 on."""
        return self.backup.with_suffix(".owners.zip")

    @property
    def certificates(self) -> Path:
        """The path of a ZIP file with certificates that the release issued. It exists from 0.6 on."""
        return self.backup.with_suffix(".certificates.zip")

    @property
    def files(self) -> list[Path]:
        files = [self.backup, self.directory, self.job_ids]
        if self >= Release(0, 5):
            files.append(self.archive)
        if self >= Release(0, 6):
            files += [self.owners, self.certificates]
        return files

    def unpack_directory(self) -> None:
        """Copy the release's data directory to the simulated disk."""
        with ZipFile(self.directory) as archive:
            write_directory(DATA, {name: archive.read(name) for name in archive.namelist()})


CURRENT = Release(*map(int, casty.__version__.split(".")[:2]))
RELEASES = sorted(Release(*map(int, file.stem[1:].split("_"))) for file in FOLDER.glob("v*.backup"))


def read_directory() -> dict[str, bytes]:
    """Return the contents of the simulated data directory, by file name."""
    disk = _simulated_disk()
    return {name: disk.read(DATA / name) for name in disk.names(DATA)}


def write_directory(directory: Path, files: Mapping[str, bytes]) -> None:
    """Create a directory on the simulated disk, given its contents by file name."""
    disk = _simulated_disk()
    disk.make_directory(directory)
    for name, data in files.items():
        if name in MAPPED_FILES:
            disk.map(directory / name, len(data))[:] = data
        else:
            fd = disk.create(directory / name)
            disk.write(fd, data, 0)
            disk.close(fd)


def write_zip(path: Path, files: Mapping[str, bytes]) -> None:
    """Create a zip file on the real disk, given its contents by file name."""
    with ZipFile(path, "w") as archive:
        for name, data in files.items():
            archive.writestr(ZipInfo(name), data, ZIP_DEFLATED)


def _simulated_disk() -> Disk:
    disk = platform.current().disk
    assert disk is not None, "this function must run in virtual time"
    return disk
