"""Detects how much memory this process can use before the operating system kills it."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

from casty.base import native


def memory_bytes(root: Path = Path("/")) -> int:
    """Return the smaller of physical memory and this process's cgroup limit, in bytes."""
    limits = [native.physical_memory()]
    for file in _limit_files(root):
        with suppress(OSError, ValueError):  # a group without a limit has no such file, or says "max"
            limits.append(int(file.read_text(encoding="utf-8")))
    return min(limits)


def _limit_files(root: Path) -> Iterator[Path]:
    """Yield the memory limit files of this process's cgroups and their ancestors.

    The root is included because a container may see its own cgroup there.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        group = PurePosixPath(path.lstrip("/"))
        for each in (group, *group.parents):
            if not controllers:  # version 2
                yield root / "sys/fs/cgroup" / each / "memory.max"
            elif "memory" in controllers.split(","):
                yield root / "sys/fs/cgroup/memory" / each / "memory.limit_in_bytes"
