"""Locates the fixtures. There is one for each version of a format, named after the release that wrote it.

Files                           Releases    Format
backup, data.zip, jobs.json     0.3         file format 5; store format 4, without the types of numbers
                                0.4         file format 6; store format 4
                                0.5, 1.8    store format 5; 1.8 has the kinds of record that 0.5 lacked
                                2.0         file format 7; store format 6
archive.zip                     0.5, 0.6    archive format 1, without and with the records of its owners
                                2.0         archive format 2; the second backup is stored in pieces
commands.zip                    2.1         file format 8 and archive format 3: sessions, keys and a version
owners.zip                      0.6, 2.0    an archive that has changed owners, without and with labels
crashes.zip                     2.0         a data directory whose crash markers name a message
met.json                        2.0         the file `met` of a new member
certificates.zip                0.6         certificates with limited access, and a revocation
authority.zip                   0.2, 1.0    the directory of a CA, without and with copies of what it has issued
results.zip, baseline.toml      0.1         a run of the conformance suite, and a baseline for `--expect`

`workflows` has the stored workflow instances, and `conversion` has file formats 1 to 4.

To write more data in an old format, check out a commit that wrote it:

Data                            Format                  Commits
data directories and backups    1, 2, 3 (0.1)           16954a0, 4df2a574, fee5f93
                                4 (0.2)                 cd9c9952
                                5 (0.3)                 69fc8431
                                6 (0.4 to 1.8)          4f6b1dad
                                7 (2.0)                 7b419f7b
                                8 (2.1)                 4e9b228a
the store                       a log of messages (0.1) fee5f93
                                `$replicas` (0.2)       cd9c9952
                                4 (0.3, 0.4)            69fc8431, 4f6b1dad
                                5 (0.5 to 1.8)          13a7c03b
                                6 (2.0)                 7b419f7b
archives                        1 (0.5, 0.6 to 1.8)     13a7c03b, fb239de4
                                2 (2.0)                 7b419f7b
                                3 (2.1)                 4e9b228a
workflow instances              1.2, 1.3, 1.4           c097c9ec, efc2d18c, f670a3d6
                                1.5 to 1.8, 2.0         f658dc3c, 7b419f7b
directories of certificates     0.2, 1.0                cd9c9952, 85c00da9
the suite's results             1 (0.1)                 16954a0
the suite's baselines           0.1                     fee5f93
"""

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
        """The path of a ZIP file with the continuous backup that the release wrote."""
        return self.backup.with_suffix(".archive.zip")

    @property
    def commands(self) -> Path:
        """The path of a ZIP file with data directories, a backup and an archive whose commands have headers."""
        return self.backup.with_suffix(".commands.zip")

    @property
    def owners(self) -> Path:
        """The path of a ZIP file with an archive that has changed owners."""
        return self.backup.with_suffix(".owners.zip")

    @property
    def certificates(self) -> Path:
        """The path of a ZIP file with certificates that the release issued."""
        return self.backup.with_suffix(".certificates.zip")

    @property
    def crashes(self) -> Path:
        """The path of a ZIP file with a data directory whose process has crashed in a poison message."""
        return self.backup.with_suffix(".crashes.zip")

    @property
    def met(self) -> Path:
        """The path of the file in which a new member listed the members that it had met."""
        return self.backup.with_suffix(".met.json")

    def unpack_directory(self) -> None:
        """Copy the release's data directory to the simulated disk."""
        with ZipFile(self.directory) as archive:
            write_directory(DATA, {name: archive.read(name) for name in archive.namelist()})


CURRENT = Release(*map(int, casty.__version__.split(".")[:2]))


def releases_with(suffix: str) -> list[Release]:
    """Return the releases that have a fixture whose name ends with `suffix`, oldest first."""
    names = [file.name.removesuffix(suffix) for file in FOLDER.glob(f"v*{suffix}")]
    return sorted(Release(*map(int, name[1:].split("_"))) for name in names)


RELEASES = releases_with(".backup")
"""The releases that have a backup and a data directory."""


def read_directory(directory: Path = DATA) -> dict[str, bytes]:
    """Return the contents of a simulated data directory, by file name."""
    disk = _simulated_disk()
    return {name: disk.read(directory / name) for name in disk.names(directory)}


def write_directory(directory: Path, files: Mapping[str, bytes]) -> None:
    """Create a directory on the simulated disk, given its contents by file name."""
    disk = _simulated_disk()
    disk.make_directory(directory)
    for name, data in files.items():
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
