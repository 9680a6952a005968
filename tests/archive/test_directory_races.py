"""Tests that a backup directory is safe to use while an attacker swaps its files between two system calls."""

import itertools
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from casty.archive.bucket import Folder

pytestmark = pytest.mark.platforms(
    "linux", "darwin", reason="Windows has no mkfifo, and links need a privilege"
)

OPERATIONS: dict[str, Callable[[Folder], object]] = {
    "read": lambda bucket: b"".join(bucket.read("chain/part")),
    "names": lambda bucket: bucket.names("chain"),
    "create": lambda bucket: bucket.create("chain/new", b"data"),
    "remove": lambda bucket: bucket.remove("chain"),
}


class Attacker:
    """Replaces `path` with a symbolic link to `target`, or with a named pipe if `target` is None.

    It strikes once, after letting `calls_before` intercepted system calls through.
    """

    def __init__(self, path: Path, target: Path | None, calls_before: int) -> None:
        self.has_struck = False
        self._path = path
        self._target = target
        self._calls_left = calls_before

    def intercept(self, call: Callable[..., object], *args: object, **kwargs: object) -> object:
        self._calls_left -= 1
        if self._calls_left == -1:
            self.has_struck = True
            with suppress(FileNotFoundError):
                self._path.rename(self._path.with_name("moved"))
            if self._target is None:
                os.mkfifo(self._path)
            else:
                self._path.symlink_to(self._target)
        return call(*args, **kwargs)


@pytest.mark.parametrize("is_link", [True, False], ids=["link", "pipe"])
@pytest.mark.parametrize("entry", ["", "part"], ids=["chain", "part"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_replaced_entry_never_redirects_or_blocks_an_operation(
    operation: str, entry: str, is_link: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-129] No archive operation hangs or touches outside files if a path becomes a link or a pipe.

    The test replaces the file or folder before each of the operation's system calls in turn.
    """
    monkeypatch.setattr(os, "fsync", lambda fd: None)
    outside = tmp_path / "outside"
    outside.mkdir()
    secrets = {"part": b"secret", "secret": b"secret"}
    for name, content in secrets.items():
        (outside / name).write_bytes(content)

    for calls_before in itertools.count():
        archive = tmp_path / str(calls_before)
        (archive / "chain").mkdir(parents=True)
        (archive / "chain" / "part").write_bytes(b"data")
        attacker = Attacker(archive / "chain" / entry, outside / entry if is_link else None, calls_before)
        result = None
        with monkeypatch.context() as patch, suppress(OSError):
            for name in ("open", "lstat", "listdir", "mkdir", "link", "unlink", "rmdir"):
                patch.setattr(os, name, partial(attacker.intercept, getattr(os, name)))
            result = OPERATIONS[operation](Folder(archive))
        assert "secret" not in repr(result)
        assert {path.name: path.read_bytes() for path in outside.iterdir()} == secrets
        if not attacker.has_struck:
            break
    assert calls_before > 1, "the operation's system calls were not intercepted"
