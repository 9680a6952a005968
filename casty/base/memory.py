"""`memory_bytes`: how much memory this process may take before the operating system ends it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath


def memory_bytes(root: Path = Path("/")) -> int:
    """The memory of the machine, or the lowest limit of this process's control groups if that is less."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]  # Linux and macOS have both
    for file in _limit_files(root):
        with suppress(OSError, ValueError):  # a group without a limit has no such file, or says "max"
            limits.append(int(file.read_text(encoding="utf-8")))
    return min(limits)


def _limit_files(root: Path) -> Iterator[Path]:
    """The files of the groups and of all their parents. A container may see its own group as the top one."""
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
