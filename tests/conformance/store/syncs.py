"""A script that writes files with each kind of sync, simulates a power cut, and prints what survives.

It must run in a sandbox.
"""

import contextlib
import ctypes
import json
import mmap
import os
import socket
import struct
import subprocess
import sys
from pathlib import Path
from typing import override

from conformance.store import seccomp
from conformance.store.disk import Disk


def written(name: str, flags: int = 0, folder: int | None = None) -> int:
    descriptor = os.open(name, os.O_RDWR | os.O_CREAT | flags, dir_fd=folder)
    os.write(descriptor, b"old")
    return descriptor


def write_all() -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    numbers = seccomp.numbers_on(os.uname().machine)
    written("before-syncfs")
    libc.syncfs(os.open(".", os.O_RDONLY))
    written("never")
    for name, sync in (("fsync", os.fsync), ("fdatasync", os.fdatasync)):
        sync(descriptor := written(name))
        os.pwrite(descriptor, b"newer", 0)
    os.fsync(descriptor := written("cut"))
    os.ftruncate(descriptor, 1)
    os.pwrite(descriptor := written("sparse"), b"end", 20_000)
    os.fsync(descriptor)
    os.fsync(written("temporary"))
    os.rename("temporary", "renamed")
    os.mkdir("in")
    os.close(written("temporary", os.O_SYNC, os.open("in", os.O_RDONLY)))
    os.rename("in/temporary", "o-sync")
    os.write(written("o-dsync", os.O_DSYNC), b"er")
    vector = struct.pack("PN", ctypes.addressof(data := ctypes.create_string_buffer(b"new")), len(data.value))
    # `os.pwritev` may be missing.
    assert libc.pwritev2(written("rwf-dsync"), vector, 1, ctypes.c_long(0), 2) == 3
    with mmap.mmap(written("mapped"), 3) as memory:
        memory[:] = b"new"
        memory.flush()
        memory[:] = b"bad"
    context = ctypes.c_ulong()
    assert libc.syscall({"x86_64": 206, "aarch64": 0}[os.uname().machine], 1, ctypes.byref(context)) == 0
    request = ctypes.create_string_buffer(struct.pack("QIIHhI40x", 0, 0, 0, 2, 0, written("aio-fsync")))
    assert libc.syscall(numbers["io_submit"], context, 1, ctypes.byref(ctypes.pointer(request))) == 1
    assert libc.syscall(numbers["io_uring_setup"], 1, 0) == -1 and ctypes.get_errno() == 38
    assert libc.fsync(999) == -1
    os.open(".", os.O_TMPFILE | os.O_RDWR | os.O_DSYNC)


class RacingDisk(Disk):
    """A disk on which a file is renamed after the directory is scanned, but before its files are copied."""

    @override
    def _files(self) -> dict[int, str]:
        files = super()._files()
        with contextlib.suppress(FileNotFoundError):
            (self.folder / "before-syncfs").rename(self.folder / "during-syncfs")
        return files


def main(folder: Path) -> None:
    disk = RacingDisk(folder)
    ours, theirs = socket.socketpair()
    disk.track_syncs(ours)
    command = [sys.executable, seccomp.__file__, str(theirs.fileno()), sys.executable, __file__]
    subprocess.run(command, pass_fds=[theirs.fileno()], cwd=folder, check=True)
    disk.cut_power()
    left = {
        path.name: path.read_text().replace("\0" * 19_997, "…") for path in folder.iterdir() if path.is_file()
    }
    print(json.dumps([left, disk.untracked_sync]))


if __name__ == "__main__":
    main(Path(sys.argv[1])) if sys.argv[1:] else write_all()
