"""The places that can hold an archive: a directory, or a bucket of object storage."""

import contextlib
import errno
import os
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final, Protocol, cast

from casty.archive.object_storage import ObjectStorage
from casty.archive.outages import ReadRetrier
from casty.base import platform
from casty.base.directory_handle import DirectoryHandle, FileTypeError
from casty.base.disk import Disk
from casty.errors import UnusableStorageError

_READ_BYTES: Final = 1 << 20
_UNFINISHED: Final = "."
"""The prefix that hides a file while it is being written."""


class ForeignEntryError(UnusableStorageError):
    """Raised if an archive directory contains a file type that Casty never creates, such as a symlink."""


class Bucket(Protocol):
    """The interface to an archive's storage, which is a local directory or object storage such as S3.

    Objects are named `FOLDER/OBJECT`. An object appears whole or not at all, and never changes.

    Every method blocks, and raises OSError if it fails. A write that raises may still have taken effect.
    Error messages never contain credentials. A directory raises ForeignEntryError for a folder that is not a
    subdirectory, and for an object that is not a regular file. It still lists their names.
    """

    def create(self, name: str, data: bytes) -> None:
        """Store an object durably, in one request. Raise FileExistsError if the name is taken."""

    def read(self, name: str) -> Iterator[bytes]:
        """Yield an object in chunks of bounded size. Raise FileNotFoundError if it does not exist."""
        ...

    def names(self, folder: str = "") -> list[str]:
        """Return the sorted names of the objects in `folder`, or of all folders if `folder` is omitted.

        A folder that does not exist is empty. An empty folder may be listed, even after its removal.
        """
        ...

    def discard(self, name: str) -> None:
        """Delete one object, if it exists."""

    def remove(self, folder: str) -> None:
        """Delete a folder and all its objects, beginning with the object whose name sorts first."""


def open_bucket(url: str, retrier: ReadRetrier | None = None) -> Bucket:
    """Return a `Bucket` for an object storage URL or a local directory's path, without accessing it.

    With a `retrier`, reads from object storage wait for a short outage to end.

    Raises:
        ValueError: The URL or path is invalid.
    """
    if (open_simulated := platform.current().open_bucket) is not None:
        return cast("Bucket", open_simulated(url))
    if "://" in url:
        return ObjectStorage(url, retrier)
    return Folder(platform.absolute(url, "archive"))


class Folder:
    """Stores an archive's objects as files in a local directory. It implements `Bucket`.

    The directory must exist, because creating it would hide a missing mount. Its own path may be a symbolic
    link, but no link inside it is followed (ACTOR-129). Every file is reached through its open parent
    directory, so replacing a chain with a link cannot redirect an operation.
    """

    def __init__(self, path: Path, disk: Disk | None = None) -> None:
        self._path = path
        self._disk = disk or Disk()

    def create(self, name: str, data: bytes) -> None:
        folder, _, file = name.partition("/")
        unfinished = f"{_UNFINISHED}{file}.{platform.current().random.getrandbits(64):x}"
        with self._open_root() as root:
            root.make_subdirectory(folder)
            with root.open_subdirectory(folder) as directory:
                try:
                    self._write(directory, unfinished, data)
                    directory.link(unfinished, file)  # unlike a rename, this fails if the name is taken
                finally:
                    with contextlib.suppress(OSError):
                        directory.unlink(unfinished)
                directory.sync()
            root.sync()

    def _write(self, directory: DirectoryHandle, file: str, data: bytes) -> None:
        fd = directory.create_file(file)
        try:
            self._disk.write(fd, data, 0)
            self._disk.sync(fd)
        finally:
            self._disk.close(fd)

    def read(self, name: str) -> Iterator[bytes]:
        folder, _, file = name.partition("/")
        with self._open_root() as root, root.open_subdirectory(folder) as directory:
            fd = directory.open_file(file)
        try:
            offset = 0
            while chunk := self._disk.read_at(fd, offset, _READ_BYTES):
                offset += len(chunk)
                yield chunk
        except OSError as error:
            error.filename = str(self._path / name)  # a read from a descriptor reports no name
            raise
        finally:
            self._disk.close(fd)

    def names(self, folder: str = "") -> list[str]:
        if folder:
            try:
                with self._open_root() as root, root.open_subdirectory(folder) as directory:
                    names = directory.names()
            except FileNotFoundError:
                return []
        else:
            with self._open_root() as root:
                names = root.names()
        return [name for name in names if not name.startswith(_UNFINISHED)]

    def discard(self, name: str) -> None:
        folder, _, file = name.partition("/")
        with (
            contextlib.suppress(FileNotFoundError),
            self._open_root() as root,
            root.open_subdirectory(folder) as directory,
        ):
            directory.unlink(file)

    def remove(self, folder: str) -> None:
        # Another member may be removing the folder too.
        with contextlib.suppress(FileNotFoundError), self._open_root() as root:
            with root.open_subdirectory(folder) as directory:
                _remove_files(directory)
            root.remove_subdirectory(folder)

    def copy_file_owner(self, folder: str, model: str | None) -> None:
        """If running as root, `chown` a root-owned `folder` and its files to the user who owns `model`.

        `model` is another folder of the archive. If it is None or cannot be opened, use the owner of the
        archive's directory. Files are private to their creator, so a node could not otherwise read what an
        operator's command has stored.
        """
        is_root = sys.platform != "win32" and os.geteuid() == 0
        if not is_root:
            return
        with self._open_root() as root, root.open_subdirectory(folder) as directory:
            wanted = root.status()
            if model is not None:
                with contextlib.suppress(OSError), root.open_subdirectory(model) as other:
                    wanted = other.status()
            # Another user's folder could hold hard links to files that are not theirs.
            if directory.status().st_uid == 0 and wanted.st_uid != 0:
                directory.change_owner(wanted.st_uid, wanted.st_gid)

    @contextlib.contextmanager
    def _open_root(self) -> Generator[DirectoryHandle]:
        """Open the archive's directory for a `with` block, and turn a FileTypeError into ForeignEntryError."""
        try:
            root = DirectoryHandle.open(self._path)
        except FileNotFoundError:
            problem = f"the archive directory {self._path} does not exist; create or mount it"
            raise FileNotFoundError(errno.ENOENT, problem) from None
        try:
            with root:
                yield root
        except FileTypeError as error:
            name = Path(error.filename).relative_to(self._path).as_posix()
            raise ForeignEntryError(f"{name}: damaged: {error.strerror}") from error


def _remove_files(directory: DirectoryHandle) -> None:
    """Delete every file and link in a directory. Afterward, raise FileTypeError if it has a subdirectory."""
    refusal: FileTypeError | None = None
    for name in directory.names():
        try:
            directory.unlink(name)
        except FileTypeError as error:
            refusal = error
    if refusal is not None:
        raise refusal
