"""Gives each member a file system of its own, which can really be filled. This needs Linux, but not root."""

import errno
import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

DISK_BYTES: Final = 8 << 30
"""A tmpfs takes only the memory that its files need."""


@contextmanager
def mounted(places: Iterable[Path]) -> Iterator[None]:
    """Mount a tmpfs at each path, for this process and its later children. The process must have one thread.

    At the end, the files are copied to `PATH.kept`.
    """
    user = os.getuid()
    group = os.getgid()
    os.unshare(os.CLONE_NEWUSER | os.CLONE_NEWNS)
    Path("/proc/self/setgroups").write_text("deny", encoding="ascii")
    Path("/proc/self/uid_map").write_text(f"0 {user} 1", encoding="ascii")
    Path("/proc/self/gid_map").write_text(f"0 {group} 1", encoding="ascii")
    with ExitStack() as stack:
        for place in places:
            place.mkdir()
            _mount(place, f"size={DISK_BYTES}")
            stack.callback(subprocess.check_call, ["umount", "-n", str(place)])
            stack.callback(shutil.copytree, place, place.with_suffix(".kept"))
        yield


@contextmanager
def filled(place: Path) -> Iterator[None]:
    """Leave no free space in a file system during the block."""
    _mount(place, f"remount,size={shutil.disk_usage(place).used + (32 << 20)}")
    ballast = place / "ballast"
    try:
        with ballast.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 16))
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
    try:
        yield
    finally:
        ballast.unlink()
        _mount(place, f"remount,size={DISK_BYTES}")


def _mount(place: Path, options: str) -> None:
    subprocess.run(["mount", "-n", "-t", "tmpfs", "-o", options, "none", place], check=True)
