"""The system calls that differ between Linux, macOS and Windows, with POSIX behavior on all three.

Storage, archives and the network call these functions, so their logic and formats are the same everywhere.
A feature that Windows lacks altogether, such as `fork`, SIGALRM or `chown`, is not imitated here. The code
that uses it tests `sys.platform` instead, which type checkers understand.

| Casty relies on | macOS | Windows |
|---|---|---|
| A sync reaches the medium | `F_FULLFSYNC` | `FlushFileBuffers`; a directory needs write access |
| Open files can be renamed and removed | | `CreateFileW` with delete sharing |
| Threads read one descriptor at offsets | | `ReadFile` with an offset |
| A lock dies with its process | | `LockFile`, which cannot lock a directory |
| An open directory cannot be swapped | | No `dir_fd`, so the handle forbids renaming it |
| A precise clock that counts a suspend | `CLOCK_MONOTONIC` | `perf_counter` |

One difference remains on Windows. File modes have no effect, so a file inherits its directory's permissions.

The POSIX half of this module documents each function. The Windows half explains only what is different.
Functions on hot paths are aliases on POSIX, so that they add no Python call.
"""

import errno
import math
import os
import socket
import stat
import sys
import time
from functools import partial
from pathlib import Path
from typing import Final

if sys.platform != "win32":
    import fcntl
    import resource

    # ------------------------------------------------------------------------------------------------- files

    def open_file(path: str | Path, flags: int) -> int:
        """Open a file like `os.open`, and return its descriptor. A new file is private to its owner.

        Even on Windows, the file is binary, and can be renamed or removed while it is open.
        """
        return os.open(path, flags, 0o600)

    def open_lock_file(path: Path) -> int:
        """Open or create a file for `lock`. Close the descriptor before removing the file."""
        return os.open(path, os.O_RDWR | os.O_CREAT, 0o600)

    read_at = os.pread
    """`read_at(fd, size, offset)` returns up to `size` bytes. Threads may share the descriptor."""

    write_at = os.pwrite
    """`write_at(fd, data, offset)` returns the number of bytes written. Only one thread may use `fd`."""

    def evict_from_cache(fd: int, offset: int, size: int) -> None:
        """Drop a byte range from the page cache, so that it is next read from the drive. Only Linux does so."""
        if sys.platform == "linux":
            os.posix_fadvise(fd, offset, size, os.POSIX_FADV_DONTNEED)

    # On macOS, fsync leaves the data in the drive's cache, which may lose or reorder it.
    _FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)

    def sync(fd: int) -> None:
        """Flush a file's data and metadata to the drive, so that they survive a power failure."""
        if _FULL_SYNC is None:
            os.fsync(fd)
        else:
            fcntl.fcntl(fd, _FULL_SYNC)

    def sync_data(fd: int) -> None:
        """Make a file's contents and size survive a power failure, but not necessarily its timestamps."""
        if sys.platform != "darwin" and _FULL_SYNC is None:
            os.fdatasync(fd)
        else:
            sync(fd)

    def lock(fd: int) -> None:
        """Lock a file or directory until it is closed. Raise BlockingIOError if it is already locked."""
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def rename(old: Path, new: Path) -> None:
        """Rename a file or directory atomically. A file replaces any other of the name `new`."""
        os.rename(old, new)

    def unlink(path: str | Path, *, dir_fd: int | None = None) -> None:
        """Remove a file or a link. Descriptors from `open_file` stay usable."""
        os.unlink(path, dir_fd=dir_fd)

    # ------------------------------------------------------------------------------------------- directories

    def open_directory(path: Path) -> int:
        """Open a directory, and return a descriptor with which to lock or sync it."""
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY)

    def sync_directory(fd: int) -> None:
        """Make a directory's entries survive a power failure."""
        sync(fd)

    def hold_directory(path: Path) -> int:
        """Open a directory, and return a descriptor that reaches its entries even if its path is replaced."""
        return open_directory(path)

    def locate(directory: Path, fd: int, name: str) -> tuple[str, int | None]:
        """Return the `path` and `dir_fd` arguments for `os` functions to reach `name` in an open directory.

        `fd` is the result of `hold_directory(directory)`.
        """
        return name, fd

    def list_directory(directory: Path, fd: int) -> list[str]:
        """Return the names in a directory that `hold_directory` has opened as `fd`."""
        return os.listdir(fd)

    def entry_type(path: str, dir_fd: int | None) -> int:
        """Return an entry's type, such as `stat.S_IFREG`, without following a link."""
        return stat.S_IFMT(os.lstat(path, dir_fd=dir_fd).st_mode)

    def open_entry(path: str, dir_fd: int | None, *, is_directory: bool) -> int:
        """Open a subdirectory, or a file for reading, without following a link or blocking on a named pipe.

        Raises OSError with the number ELOOP if the entry is a link.
        """
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
        if is_directory:
            flags |= os.O_DIRECTORY
        fd = os.open(path, flags, dir_fd=dir_fd)
        os.set_blocking(fd, True)
        return fd

    def create_entry(path: str, dir_fd: int | None) -> int:
        """Create a private file for writing. Raise FileExistsError if anything has that name, even a link."""
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=dir_fd)

    # ------------------------------------------------------------------------- sockets, clocks and processes

    def allow_rebinding(listening: socket.socket) -> None:
        """Let a restarted server bind its port at once, but do not let two servers share it."""
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)

    # CLOCK_MONOTONIC keeps running during suspend on macOS, but not on Linux.
    _UPTIME_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

    uptime = partial(time.clock_gettime, _UPTIME_CLOCK)
    """Return the seconds on a monotonic clock that keeps running while the machine is suspended."""

    def physical_memory() -> int:
        """Return the size of the machine's memory in bytes."""
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")

    def descriptor_limit() -> float:
        """Return how many files and sockets this process may have open, which may be infinity."""
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return math.inf if limit == resource.RLIM_INFINITY else limit

    def raise_descriptor_limit(wanted: int) -> None:
        """Raise `descriptor_limit` to `wanted` if it is lower, or as far as the hard limit allows."""
        if descriptor_limit() < wanted:
            _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            soft = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))  # noqa: TID251

    def has_exited(pid: int) -> bool:
        """Return whether a process is known to have exited."""
        try:
            os.kill(pid, 0)
        except ProcessLookupError:
            return True
        except OSError, OverflowError:  # it belongs to another user, or the number is no process id
            return False
        return False

else:  # pragma: no cover (measured on Linux; `.ci/wine` runs this branch)
    import ctypes  # noqa: TID251
    import msvcrt
    import struct
    from collections.abc import Callable
    from ctypes.wintypes import DWORD, HANDLE, LPCWSTR, LPVOID  # noqa: TID251

    # A private instance, because declaring argument types on `ctypes.windll` would affect the application.
    _kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
    _kernel32.CreateFileW.argtypes = LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE
    _kernel32.CreateFileW.restype = ctypes.c_ssize_t
    _kernel32.ReadFile.argtypes = HANDLE, LPVOID, DWORD, LPVOID, LPVOID
    _kernel32.FlushFileBuffers.argtypes = (HANDLE,)
    _kernel32.LockFile.argtypes = HANDLE, DWORD, DWORD, DWORD, DWORD
    _kernel32.SetFileInformationByHandle.argtypes = HANDLE, ctypes.c_int, LPVOID, DWORD
    _kernel32.OpenProcess.restype = HANDLE
    _kernel32.WaitForSingleObject.argtypes = HANDLE, DWORD
    _kernel32.CloseHandle.argtypes = (HANDLE,)

    _GENERIC_READ: Final = 0x8000_0000
    _GENERIC_WRITE: Final = 0x4000_0000
    _DELETE: Final = 0x0001_0000
    _SYNCHRONIZE: Final = 0x0010_0000
    _FILE_SHARE_READ_WRITE: Final = 3
    _FILE_SHARE_DELETE: Final = 4
    _FILE_FLAG_BACKUP_SEMANTICS: Final = 0x0200_0000
    _FILE_FLAG_OPEN_REPARSE_POINT: Final = 0x0020_0000
    _FILE_RENAME_INFO_EX: Final = 22
    _FILE_RENAME_REPLACE_WITH_POSIX_SEMANTICS: Final = 3
    _NAME_SURROGATE_BIT: Final = 0x2000_0000
    _INVALID_HANDLE_VALUE: Final = -1
    _WAIT_OBJECT_0: Final = 0

    _ERROR_INVALID_FUNCTION: Final = 1
    _ERROR_ACCESS_DENIED: Final = 5
    _ERROR_SHARING_VIOLATION: Final = 32
    _ERROR_LOCK_VIOLATION: Final = 33
    _ERROR_HANDLE_EOF: Final = 38
    _ERROR_INVALID_PARAMETER: Final = 87

    _ACCESS: Final = {
        os.O_RDONLY: _GENERIC_READ,
        os.O_WRONLY: _GENERIC_WRITE,
        os.O_RDWR: _GENERIC_READ | _GENERIC_WRITE,
    }
    _DISPOSITIONS: Final = {
        os.O_CREAT | os.O_EXCL: 1,  # CREATE_NEW
        os.O_CREAT | os.O_TRUNC: 2,  # CREATE_ALWAYS
        0: 3,  # OPEN_EXISTING
        os.O_CREAT: 4,  # OPEN_ALWAYS
    }

    _OVERLAPPED: Final = struct.Struct("PPQP")
    """The structure whose third field gives `ReadFile` its offset."""
    _FILE_RENAME_INFO: Final = struct.Struct("IPI")
    """The flags, an unused handle, and the size of the new name, which follows."""
    _MEMORYSTATUSEX: Final = struct.Struct("I4xQ48x")
    """The structure's own size, and the size of physical memory."""

    _LOCKED_BYTE: Final = 1 << 30
    """The offset of the lock. Others cannot read a locked range, so it lies far beyond the process id."""

    _RETRY_DELAYS: Final = 0.001, 0.004, 0.015, 0.03, 0.05, 0.1, 0.2, 0.4, 0.6, 0.6
    """The seconds between attempts to rename or remove a file that another program has open."""

    def _last_error(path: str | Path | None = None) -> OSError:
        """Return the exception for this thread's last failed call, with the matching `errno` and subclass."""
        code = ctypes.get_last_error()
        filename = None if path is None else str(path)
        return OSError(None, ctypes.FormatError(code).rstrip("."), filename, code)

    # ------------------------------------------------------------------------------------------------- files

    def _open(path: str | Path, flags: int, attributes: int = 0, *, is_pinned: bool = False) -> int:
        """Open a file or directory with `CreateFileW`, and return a file descriptor.

        With `is_pinned`, nobody can rename or remove it until it is closed.
        """
        access = _ACCESS[flags & (os.O_WRONLY | os.O_RDWR)]
        sharing = _FILE_SHARE_READ_WRITE if is_pinned else _FILE_SHARE_READ_WRITE | _FILE_SHARE_DELETE
        disposition = _DISPOSITIONS[flags & (os.O_CREAT | os.O_TRUNC | os.O_EXCL)]
        handle = _kernel32.CreateFileW(str(path), access, sharing, None, disposition, attributes, None)
        if handle == _INVALID_HANDLE_VALUE:
            raise _last_error(path)
        try:
            return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)
        except OSError:
            _kernel32.CloseHandle(handle)
            raise

    def open_file(path: str | Path, flags: int) -> int:
        # `os.open` would translate newlines, and forbid renaming or removing the open file.
        return _open(path, flags)

    def open_lock_file(path: Path) -> int:
        # The directory cannot be locked, so removing this file would let a second process in.
        return _open(path, os.O_RDWR | os.O_CREAT, is_pinned=True)

    def read_at(fd: int, size: int, offset: int, /) -> bytes:
        buffer = ctypes.create_string_buffer(size)
        position = ctypes.create_string_buffer(_OVERLAPPED.pack(0, 0, offset, 0))
        count = DWORD()
        succeeded = _kernel32.ReadFile(msvcrt.get_osfhandle(fd), buffer, size, ctypes.byref(count), position)
        if not succeeded and ctypes.get_last_error() != _ERROR_HANDLE_EOF:
            raise _last_error()
        return ctypes.string_at(buffer, count.value)

    def write_at(fd: int, data: bytes | memoryview, offset: int, /) -> int:
        os.lseek(fd, offset, os.SEEK_SET)
        return os.write(fd, data)

    def evict_from_cache(fd: int, offset: int, size: int) -> None:
        pass

    def sync(fd: int) -> None:
        # `os.fsync` makes the same call, but reports every failure as a bad descriptor.
        if not _kernel32.FlushFileBuffers(msvcrt.get_osfhandle(fd)):
            raise _last_error()

    def sync_data(fd: int) -> None:
        sync(fd)

    def lock(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(errno.ENOTSUP, "Windows cannot lock a directory")
        if _kernel32.LockFile(msvcrt.get_osfhandle(fd), _LOCKED_BYTE, 0, 1, 0):
            return
        if ctypes.get_last_error() == _ERROR_LOCK_VIOLATION:
            raise BlockingIOError(errno.EAGAIN, "the file is locked")
        raise _last_error()

    def _retry_while_in_use(operation: Callable[[], None]) -> None:
        """Run a file operation, and retry for two seconds if Windows reports that the file is in use.

        Virus scanners and indexers briefly open every new file.
        """
        for delay in _RETRY_DELAYS:
            try:
                operation()
            except PermissionError as error:
                # Access is denied if the open file is the one to be replaced, or is inside the directory.
                if error.winerror not in (_ERROR_SHARING_VIOLATION, _ERROR_ACCESS_DENIED):
                    raise
                time.sleep(delay)
            else:
                return
        operation()

    def rename(old: Path, new: Path) -> None:
        _retry_while_in_use(partial(_rename_once, old, new))

    def _rename_once(old: Path, new: Path) -> None:
        try:
            os.replace(old, new)
        except PermissionError:
            if not _replace_open_file(old, new):
                raise

    def _replace_open_file(old: Path, new: Path) -> bool:
        """Rename `old` to `new` even though `new` is open, and return whether that succeeded.

        `os.replace` refuses to do so. This needs NTFS.
        """
        sharing = _FILE_SHARE_READ_WRITE | _FILE_SHARE_DELETE
        handle = _kernel32.CreateFileW(str(old), _DELETE, sharing, None, _DISPOSITIONS[0], 0, None)
        if handle == _INVALID_HANDLE_VALUE:
            return False
        name = os.path.abspath(new).encode("utf-16-le", "surrogatepass")
        header = _FILE_RENAME_INFO.pack(_FILE_RENAME_REPLACE_WITH_POSIX_SEMANTICS, 0, len(name))
        request = ctypes.create_string_buffer(header + name + bytes(2))
        try:
            return bool(
                _kernel32.SetFileInformationByHandle(handle, _FILE_RENAME_INFO_EX, request, len(request))
            )
        finally:
            _kernel32.CloseHandle(handle)

    def unlink(path: str | Path, *, dir_fd: int | None = None) -> None:
        _retry_while_in_use(partial(os.unlink, path, dir_fd=dir_fd))

    # ------------------------------------------------------------------------------------------- directories

    def _open_directory(path: str | Path, *, is_pinned: bool) -> int:
        try:
            fd = _open(path, os.O_RDWR, _FILE_FLAG_BACKUP_SEMANTICS, is_pinned=is_pinned)
        except PermissionError:  # only a sync needs write access, which users lack for the root of a drive
            fd = _open(path, os.O_RDONLY, _FILE_FLAG_BACKUP_SEMANTICS, is_pinned=is_pinned)
        if not stat.S_ISDIR(os.fstat(fd).st_mode):
            os.close(fd)
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))
        return fd

    def open_directory(path: Path) -> int:
        return _open_directory(path, is_pinned=False)

    def sync_directory(fd: int) -> None:
        try:
            sync(fd)
        except OSError as error:
            # The directory is read-only for this user, or on a network share. A killed process loses nothing
            # either way, and Casty makes no promise about power failures on Windows.
            if error.winerror not in (_ERROR_ACCESS_DENIED, _ERROR_INVALID_FUNCTION):
                raise

    def hold_directory(path: Path) -> int:
        return _open_directory(path, is_pinned=True)

    def locate(directory: Path, fd: int, name: str) -> tuple[str, int | None]:
        if "\\" in name or ":" in name:  # these would lead to another directory, drive or data stream
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        return str(directory / name), None

    def list_directory(directory: Path, fd: int) -> list[str]:
        return os.listdir(directory)

    def entry_type(path: str, dir_fd: int | None) -> int:
        status = os.lstat(path)
        if status.st_reparse_tag & _NAME_SURROGATE_BIT:  # includes junctions, which look like directories
            return stat.S_IFLNK
        return stat.S_IFMT(status.st_mode)

    def open_entry(path: str, dir_fd: int | None, *, is_directory: bool) -> int:
        # FILE_FLAG_OPEN_REPARSE_POINT would also bypass the drivers that provide compressed and cloud files.
        # So links are followed, and detected afterwards: the entry itself is then not what was opened.
        fd = _open_directory(path, is_pinned=True) if is_directory else _open(path, os.O_RDONLY)
        try:
            if not os.path.samestat(os.fstat(fd), os.lstat(path)):
                raise OSError(errno.ELOOP, "the entry is a link", path)
        except OSError:
            os.close(fd)
            raise
        return fd

    def create_entry(path: str, dir_fd: int | None) -> int:
        return _open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _FILE_FLAG_OPEN_REPARSE_POINT)

    # ------------------------------------------------------------------------- sockets, clocks and processes

    def allow_rebinding(listening: socket.socket) -> None:
        # That is the default. SO_REUSEADDR would let two servers share the port, and SO_EXCLUSIVEADDRUSE would
        # keep a restarted server from binding it while its old connections linger.
        pass

    def uptime() -> float:
        return time.monotonic()

    def physical_memory() -> int:
        status = ctypes.create_string_buffer(_MEMORYSTATUSEX.pack(_MEMORYSTATUSEX.size, 0))
        if not _kernel32.GlobalMemoryStatusEx(status):
            raise _last_error()
        _, size = _MEMORYSTATUSEX.unpack_from(status)
        return int(size)

    def descriptor_limit() -> float:
        return math.inf  # sockets are handles, so they cannot use up the descriptors that files need

    def raise_descriptor_limit(wanted: int) -> None:
        pass

    def has_exited(pid: int) -> bool:
        # `os.kill(pid, 0)` would send Ctrl-C.
        process = _kernel32.OpenProcess(_SYNCHRONIZE, False, DWORD(pid))
        if not process:
            return ctypes.get_last_error() == _ERROR_INVALID_PARAMETER
        try:
            return bool(_kernel32.WaitForSingleObject(process, 0) == _WAIT_OBJECT_0)
        finally:
            _kernel32.CloseHandle(process)
