"""Access to a directory that others can write to, without following symbolic links.

A path is resolved anew by every system call, so checking it first proves nothing: a directory can be replaced
by a link between the check and the use. A `DirectoryHandle` keeps its directory open instead, and acts only
on that directory's own entries.

Windows resolves paths even so, but refuses to rename or remove a directory while a handle has it open.
"""

import errno
import os
import stat
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Self

from casty.base import descriptors, native
from casty.base.disk import failure_of

_TYPE_NAMES: Final = {
    stat.S_IFREG: "a regular file",
    stat.S_IFDIR: "a directory",
    stat.S_IFLNK: "a symbolic link",
    stat.S_IFIFO: "a named pipe",
    stat.S_IFSOCK: "a socket",
}

_WRONG_TYPE: Final = frozenset({errno.ELOOP, errno.ENOTDIR, errno.ENXIO})
"""The error numbers with which `open` refuses a symbolic link, a non-directory and a socket."""


class FileTypeError(OSError):
    """A directory entry has the wrong type, such as a symbolic link in place of a regular file."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(errno.EINVAL, problem, str(path))


class DirectoryHandle:
    """An open directory, which is closed at the end of a `with` block.

    Every `name` is that of a direct entry, without a separator. Methods raise only OSError.
    """

    def __init__(self, path: Path, fd: int) -> None:
        self._path = path
        self._fd = fd

    @classmethod
    def open(cls, path: Path) -> Self:
        """Open the directory at a trusted path, which may contain symbolic links."""
        return cls(path, native.hold_directory(path))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        os.close(self._fd)

    def names(self) -> list[str]:
        """Return the sorted names of the directory's entries, whatever their types."""
        with self._naming_errors(""):
            return sorted(native.list_directory(self._path, self._fd))

    def open_subdirectory(self, name: str) -> DirectoryHandle:
        """Open a subdirectory. Raise FileTypeError if the entry is anything else."""
        fd = self._open(name, stat.S_IFDIR)
        return DirectoryHandle(self._path / name, fd)

    def open_file(self, name: str) -> int:
        """Open a regular file for reading and return its descriptor. Raise FileTypeError for any other type."""
        return descriptors.claim(self._open(name, stat.S_IFREG))

    def create_file(self, name: str) -> int:
        """Create a file that only its owner can access, and return a descriptor for writing to it.

        Raises FileExistsError if the name is taken, even by a dangling symbolic link.
        """
        with self._naming_errors(name):
            fd = native.create_entry(*self._locate(name))
        return descriptors.claim(fd)

    def make_subdirectory(self, name: str) -> None:
        """Create a subdirectory that only its owner can access, unless the name is taken."""
        with self._naming_errors(name), suppress(FileExistsError):
            path, dir_fd = self._locate(name)
            os.mkdir(path, 0o700, dir_fd=dir_fd)

    def link(self, old: str, new: str) -> None:
        """Create `new` as a hard link to the file `old`. Raise FileExistsError if that name is taken."""
        source, dir_fd = self._locate(old)
        target, _ = self._locate(new)
        try:
            os.link(source, target, src_dir_fd=dir_fd, dst_dir_fd=dir_fd, follow_symlinks=False)
        except FileExistsError:
            raise
        except OSError as error:
            raise failure_of(f"cannot create the hard link {self._path / new}", error) from error

    def unlink(self, name: str) -> None:
        """Remove an entry, but never the target of a link. Raise FileTypeError if it is a directory."""
        with self._naming_errors(name):
            path, dir_fd = self._locate(name)
            # Systems disagree on the error number for unlinking a directory.
            if native.entry_type(path, dir_fd) == stat.S_IFDIR:
                raise FileTypeError(self._path / name, "it is a directory, not a regular file")
            native.unlink(path, dir_fd=dir_fd)

    def remove_subdirectory(self, name: str) -> None:
        """Remove an empty subdirectory."""
        with self._naming_errors(name):
            path, dir_fd = self._locate(name)
            os.rmdir(path, dir_fd=dir_fd)

    def status(self) -> os.stat_result:
        """Return the directory's own owner, mode and other attributes."""
        return os.fstat(self._fd)

    def change_owner(self, user: int, group: int) -> None:
        """`chown` the directory and its direct entries, without following links. On Windows, do nothing."""
        if sys.platform != "win32":  # there, files inherit the permissions of their directory
            for name in self.names():
                with self._naming_errors(name):
                    os.chown(name, user, group, dir_fd=self._fd, follow_symlinks=False)
            with self._naming_errors(""):
                os.fchown(self._fd, user, group)

    def sync(self) -> None:
        """Flush the directory's entries to disk."""
        try:
            native.sync_directory(self._fd)
        except OSError as error:
            raise failure_of(f"cannot sync the directory {self._path} (fsync)", error) from error

    def _locate(self, name: str) -> tuple[str, int | None]:
        """Return the `path` and `dir_fd` arguments with which `os` functions reach the entry `name`."""
        return native.locate(self._path, self._fd, name)

    def _open(self, name: str, file_type: int) -> int:
        """Open a file or subdirectory without following links, and return its descriptor.

        Raises FileTypeError unless it has the type `file_type`, which is `stat.S_IFREG` or `stat.S_IFDIR`.
        """
        with self._naming_errors(name):
            path, dir_fd = self._locate(name)
            # Merely opening a device can have an effect, so look first. The entry may still be replaced
            # after that, which `open_entry` and the second check make safe.
            self._require_type(name, file_type, native.entry_type(path, dir_fd))
            try:
                fd = native.open_entry(path, dir_fd, is_directory=file_type == stat.S_IFDIR)
            except OSError as error:
                if error.errno in _WRONG_TYPE:
                    raise FileTypeError(self._path / name, f"it is not {_TYPE_NAMES[file_type]}") from error
                raise
            try:
                self._require_type(name, file_type, stat.S_IFMT(os.fstat(fd).st_mode))
            except BaseException:
                os.close(fd)
                raise
            return fd

    def _require_type(self, name: str, file_type: int, found: int) -> None:
        if found != file_type:
            problem = f"it is {_TYPE_NAMES.get(found, 'a device')}, not {_TYPE_NAMES[file_type]}"
            raise FileTypeError(self._path / name, problem)

    @contextmanager
    def _naming_errors(self, name: str) -> Generator[None]:
        """Set the `filename` of any OSError raised in the `with` block to the full path of the entry `name`."""
        try:
            yield
        except OSError as error:
            error.filename = str(self._path / name)
            raise
