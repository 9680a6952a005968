"""Keeps file descriptors of a node (locks, ports, connections) out of child processes made by `fork`.

A fork copies every descriptor. If a node is killed while such a child lives, its directory stays locked, its
port stays in use, and its peers wait for a dead node. So the child replaces each claimed descriptor by
`/dev/null`, before any other code runs. Closing it is not enough: objects that the fork copied would close the
same number again later, when it may belong to another file. The parent is not affected: nothing is unlocked or
shut down.

Programs started with `exec` are safe anyway, because no descriptor here is inheritable.
"""

from __future__ import annotations

import os
from threading import RLock

opening = RLock()
"""Held while a descriptor is opened and claimed, so that no fork comes between. A fork waits for this lock, so
never hold it during a call that blocks."""

_claimed: dict[int, tuple[int, int]] = {}
"""The file (device, inode) of each descriptor, because a closed number may belong to another file by now."""


def claim(descriptor: int) -> int:
    """From now on, forked children do not keep this descriptor. Returns it."""
    _claimed[descriptor] = _file(descriptor)
    return descriptor


def release(descriptor: int) -> None:
    """Ends a claim. Call it before you close the descriptor. Sockets do not need it: each is a new file."""
    _claimed.pop(descriptor, None)


def is_claimed(path: str | os.PathLike[str]) -> bool:
    """Whether this process has claimed a descriptor of the file at this path."""
    found = os.stat(path)
    return (found.st_dev, found.st_ino) in _claimed.values()


def _file(descriptor: int) -> tuple[int, int]:
    found = os.fstat(descriptor)
    return found.st_dev, found.st_ino


def _is_still(descriptor: int, file: tuple[int, int]) -> bool:
    try:
        return _file(descriptor) == file
    except OSError:
        return False


def _drop_claimed() -> None:
    """Runs in the child, right after the fork."""
    mine = [descriptor for descriptor, file in _claimed.items() if _is_still(descriptor, file)]
    _claimed.clear()
    try:
        _replace(mine)
    finally:
        opening.release()


def _replace(mine: list[int]) -> None:
    if not mine:
        return
    os.close(mine[0])  # frees a number for /dev/null: the child may have no other left
    try:
        nothing = os.open(os.devnull, os.O_RDONLY)
    except OSError:  # /dev/null does not exist here
        for descriptor in mine[1:]:
            os.close(descriptor)
        return
    for descriptor in mine:
        if descriptor != nothing:
            os.dup2(nothing, descriptor, inheritable=False)
    if nothing not in mine:
        os.close(nothing)


os.register_at_fork(before=opening.acquire, after_in_parent=opening.release, after_in_child=_drop_claimed)
