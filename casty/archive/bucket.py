"""The places that can hold an archive: a directory, or a bucket of object storage."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, Protocol, cast

from casty.archive.object_storage import ObjectStorage
from casty.base import platform
from casty.base.disk import Disk

_READ_BYTES: Final = 1 << 20
_UNFINISHED: Final = "."
"""The prefix that hides a file while it is being written."""


class Bucket(Protocol):
    """Folders of objects, named `FOLDER/OBJECT`. An object appears whole or not at all, and never changes.

    Every method blocks, and raises OSError if it fails. A write that raises may still have taken effect.
    Error messages never contain credentials.
    """

    def create(self, name: str, data: bytes) -> None:
        """Store a small object durably. Raise FileExistsError if the name is taken."""

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """Store a large object under a name that nobody else uses. If `chunks` raises, store nothing."""

    def read(self, name: str) -> Iterator[bytes]:
        """Yield an object in chunks of bounded size. Raise FileNotFoundError if it does not exist."""
        ...

    def names(self, folder: str = "") -> list[str]:
        """Return the sorted names of a folder's objects, or by default, of the folders.

        A folder that does not exist is empty. An empty folder may be listed, even after its removal.
        """
        ...

    def remove(self, folder: str) -> None:
        """Remove a folder, beginning with the objects whose names sort first."""


def open_bucket(url: str) -> Bucket:
    """Return the bucket at a URL or a directory's path, without accessing it.

    Raises:
        ValueError: The URL or path is invalid.
    """
    if (open_simulated := platform.current().open_bucket) is not None:
        return cast("Bucket", open_simulated(url))
    if "://" in url:
        return ObjectStorage(url)
    return Folder(platform.absolute(url, "archive"))


class Folder:
    """A bucket in a directory. The directory must exist, because creating it would hide a missing mount."""

    def __init__(self, path: Path, disk: Disk | None = None) -> None:
        self._path = path
        self._disk = disk or Disk()

    def create(self, name: str, data: bytes) -> None:
        self.upload(name, [data])

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        disk = self._disk
        path = self._path / name
        try:
            disk.make_subdirectory(path.parent)
        except FileNotFoundError:
            raise self._missing() from None
        unfinished = path.with_name(f"{_UNFINISHED}{path.name}.{platform.current().random.getrandbits(64):x}")
        try:
            self._write(unfinished, chunks)
            disk.link(unfinished, path)  # unlike a rename, this fails if the name is taken
        finally:
            with contextlib.suppress(OSError):
                disk.unlink(unfinished)
        disk.sync_directory(path.parent)
        disk.sync_directory(self._path)

    def _write(self, path: Path, chunks: Iterable[bytes]) -> None:
        fd = self._disk.create(path)
        try:
            offset = 0
            for chunk in chunks:
                self._disk.write(fd, chunk, offset)
                offset += len(chunk)
            self._disk.sync(fd)
        finally:
            self._disk.close(fd)

    def read(self, name: str) -> Iterator[bytes]:
        fd = self._disk.open_for_reading(self._path / name)
        try:
            offset = 0
            while chunk := self._disk.read_at(fd, offset, _READ_BYTES):
                offset += len(chunk)
                yield chunk
        finally:
            self._disk.close(fd)

    def names(self, folder: str = "") -> list[str]:
        try:
            names = self._disk.names(self._path / folder)
        except FileNotFoundError:
            if not folder:
                raise self._missing() from None
            return []
        return [name for name in names if not name.startswith(_UNFINISHED)]

    def remove(self, folder: str) -> None:
        path = self._path / folder
        with contextlib.suppress(FileNotFoundError):  # another member is removing it too
            for name in self._disk.names(path):
                self._disk.unlink(path / name)
            self._disk.remove_directory(path)

    def _missing(self) -> FileNotFoundError:
        return FileNotFoundError(
            errno.ENOENT, f"the archive directory {self._path} does not exist; create or mount it"
        )
