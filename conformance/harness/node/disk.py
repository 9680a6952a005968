"""Simulates slow, failing and full disks with strace and a small tmpfs, and damages files."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
import signal
import tempfile
from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Final, Self

import psutil

from conformance.harness.node.node import Node
from conformance.harness.node.power_cut import WRITES, paths_in
from conformance.outcome import HarnessError, Incomplete, Skip, Unsupported

SYNCS: Final = "fsync,fdatasync,sync_file_range,msync"
"""System calls with which a node waits for its disk."""
RENAMES: Final = "rename,renameat,renameat2"
"""System calls that rename a file."""
SECTOR: Final = 512
"""The number of bytes that a disk writes atomically. A torn write ends at a multiple of this size."""
_RENAME: Final = re.compile(r"\brename(?:at2?)?\((.*)")
_CALL: Final = re.compile(rb"^\d+ +\w+\(", re.MULTILINE)
"""The start of a system call's line in strace's output. The rest is written only if the call returns."""
_IO_URING: Final = "anon_inode:[io_uring]"
_ATTACH_SECONDS: Final = 20.0
_DETACH_SECONDS: Final = 5.0
"""The timeout for strace to detach. It exceeds the usual injected delays, because strace waits for them."""


@contextlib.asynccontextmanager
async def traced(node: Node, *options: str, log: Path | None = None) -> AsyncGenerator[None]:
    """Attach strace with `options` to all threads of a running node for the duration of the block.

    Raises:
        Incomplete: strace cannot attach on this machine.
    """
    tracer = await asyncio.create_subprocess_exec(
        "strace",
        *("-f", "-y", "-o", str(log) if log is not None else os.devnull),
        *options,
        *("-p", str(node.process.pid)),
        stdin=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        await _wait_until_attached(tracer)
        yield
    finally:
        await _detach(tracer)


async def _wait_until_attached(tracer: asyncio.subprocess.Process) -> None:
    assert tracer.stderr is not None
    output = ""
    try:
        async with asyncio.timeout(_ATTACH_SECONDS):
            while line := (await tracer.stderr.readline()).decode(errors="replace"):
                if "attached" in line:
                    return
                output = line.strip()
    except TimeoutError:
        output = "silence"
    raise Incomplete(f"strace cannot attach to the node: {output}")


async def _detach(tracer: asyncio.subprocess.Process) -> None:
    """Detach strace with SIGINT, because SIGKILL would also kill the node.

    If the node is exiting at that moment, strace may hang. It is then killed, which can no longer harm the
    node.
    """
    with contextlib.suppress(ProcessLookupError):
        tracer.send_signal(signal.SIGINT)
    try:
        async with asyncio.timeout(_DETACH_SECONDS):
            await tracer.communicate()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            tracer.kill()
        await tracer.communicate()


def slow(node: Node, seconds: float) -> AbstractAsyncContextManager[None]:
    """Return a context manager that delays each of the running node's syncs by `seconds`."""
    return _injected(node, f"delay_enter={round(seconds * 1_000_000)}")


def failing(node: Node) -> AbstractAsyncContextManager[None]:
    """Return a context manager that makes the running node's next sync fail with EIO. Later syncs succeed."""
    return _injected(node, "error=EIO:when=1")


@contextlib.asynccontextmanager
async def _injected(node: Node, fault: str) -> AsyncGenerator[None]:
    """Apply the strace injection `fault` to the system calls with which the node makes data durable.

    Raises:
        Unsupported: No call was affected, and the node may be syncing in a way that strace cannot intercept.
            That is io_uring, or msync combined with synchronous writes, where calls are selected by file.
    """
    options = _options(node.process.pid, Path(node.launch.data_dir), fault)
    # Some event loops have a ring, but do not use it for files.
    may_be_hidden = has_io_uring(node) or ("-P" in options and has_mapped(node))
    with tempfile.NamedTemporaryFile() as log:
        async with traced(node, *options, log=Path(log.name)):
            try:
                yield
            finally:
                if may_be_hidden:
                    await _require_injected(Path(log.name))
        node.disk_faults.append(_has_fault(Path(log.name)))


def has_io_uring(node: Node) -> bool:
    """Return whether the running node has an io_uring instance open, which it may or may not use for files."""
    # psutil lists only regular files and sockets.
    for descriptor in Path(f"/proc/{node.process.pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # It was closed just now.
            if os.readlink(descriptor) == _IO_URING:
                return True
    return False


def has_mapped(node: Node, part: str = "") -> bool:
    """Return whether the node has memory-mapped a file whose path contains `part` (by default, a data file)."""
    part = part or f"{Path(node.launch.data_dir).resolve()}/"
    try:
        return any(part in mapping.path for mapping in psutil.Process(node.process.pid).memory_maps())
    except psutil.ZombieProcess:
        return False


def _options(pid: int, data_dir: Path, fault: str) -> list[str]:
    """Return strace options that inject `fault` into syncs, and into writes if a data file uses O_DSYNC."""
    calls = SYNCS
    places = list[Path]()
    folder = data_dir.resolve()
    files = psutil.Process(pid).open_files()
    if any(file.flags & os.O_DSYNC for file in files if Path(file.path).is_relative_to(folder)):
        calls = f"{SYNCS},{WRITES}"
        places = [folder, *folder.rglob("*")]
    options = ["-e", f"trace={calls}", "-e", f"inject={calls}:{fault}"]
    return [*options, *(word for place in places for word in ("-P", str(place)))]


async def _require_injected(log: Path) -> None:
    """Wait until strace's log shows an injected fault. Raise `Unsupported` if none appears in time."""
    try:
        async with asyncio.timeout(_DETACH_SECONDS):
            while not _has_fault(log):
                await asyncio.sleep(0.01)
    except TimeoutError:
        reason = "the node uses io_uring or mmap, and strace sees no sync that it can delay"
        raise Unsupported(reason) from None


def _has_fault(log: Path) -> bool:
    """Return whether strace's log shows any call, which implies a fault because only those calls are traced."""
    return _CALL.search(log.read_bytes()) is not None


def renamed(log: Path, folder: Path) -> list[tuple[Path, Path]]:
    """Return the (old, new) paths of the files in `folder` that a strace log shows being renamed, in order.

    A node may also rename files that are not the suite's to touch, such as those in Python's bytecode cache.
    """
    renames: list[tuple[Path, Path]] = []
    for arguments in _RENAME.findall(log.read_text(encoding="latin-1")):
        paths = [Path(path) for path in paths_in(arguments, os.getcwd())]
        if len(paths) == 2 and paths[0].resolve().is_relative_to(folder.resolve()):
            renames.append((paths[0], paths[1]))
    return renames


class SmallDisk:
    """A size-limited tmpfs in a private mount namespace, for testing a node on a full disk.

    Only processes that are started with the command prefix `under` can see it.
    """

    def __init__(self, holder: asyncio.subprocess.Process, place: Path) -> None:
        self._holder = holder
        self.place = place

    @classmethod
    async def make(cls, place: Path, size: str) -> Self:
        """Mount a tmpfs of `size`, such as "4m", at `place`. Raise `Incomplete` if that is not permitted."""
        holder = await asyncio.create_subprocess_exec(
            "unshare",
            "-rm",
            "sh",
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
        disk = cls(holder, place)
        path = shlex.quote(str(place))
        try:
            await disk._run_shell(f"mkdir -p {path} && mount -n -t tmpfs -o size={size} none {path}")
        except HarnessError as error:
            await disk.close()
            raise Incomplete(str(error)) from None
        return disk

    @property
    def under(self) -> tuple[str, ...]:
        """The command prefix that runs a process in the disk's namespace, keeping the working directory."""
        enter = ("nsenter", "--user", "--mount", "--preserve-credentials", f"--target={self._holder.pid}", "--")
        return (*enter, "sh", "-c", 'cd "$0" && exec "$@"', os.getcwd())

    async def resize(self, size: str) -> None:
        """Remount the file system with a new size, such as "64m"."""
        # Without a source, mount repeats the old options, whose uid and gid do not exist in the namespace.
        await self._run_shell(f"mount -n -t tmpfs -o remount,size={size} none {shlex.quote(str(self.place))}")

    async def close(self) -> None:
        """Release the namespace. The file system disappears when the last process in it exits."""
        assert self._holder.stdin is not None
        self._holder.stdin.close()
        await self._holder.communicate()

    async def _run_shell(self, command: str) -> None:
        assert self._holder.stdin is not None
        assert self._holder.stdout is not None
        self._holder.stdin.write(os.fsencode(f"{command} && echo done || echo failed\n"))
        output: list[str] = []
        async with asyncio.timeout(_ATTACH_SECONDS):
            while line := (await self._holder.stdout.readline()).decode(errors="replace").strip():
                if line == "done":
                    return
                if line == "failed":
                    break
                output.append(line)
        raise HarnessError(f"cannot mount a file system in a user namespace: {' '.join(output) or 'no output'}")


def files(folder: str | Path) -> list[Path]:
    """Return the sorted paths of all files in a directory and its subdirectories."""
    return sorted(path for path in Path(folder).rglob("*") if path.is_file())


def torn(old: bytes, new: bytes, undone: int) -> bytes:
    """Return a file's content after a write that changed it from `old` to `new` was only partly completed.

    `undone` is the number of changed bytes to revert, counting from the end. Two values are special: 0 reverts
    the whole write, and `SECTOR` reverts the part in its last sector. Space that the write preallocated
    remains.
    """
    had = old.ljust(len(new), b"\0")
    changed = [at for at, byte in enumerate(new) if at >= len(had) or byte != had[at]] or [len(new)]
    first = changed[0]
    end = changed[-1] + 1
    if undone == SECTOR:
        at = (end - 1) // SECTOR * SECTOR
    elif undone:
        at = end - undone
    else:
        at = first
    at = max(first, at)
    if len(old) < end == len(new):
        return new[:at] + old[at:]
    return new[:at] + had[at:]


def flip_bit_in(folder: str | Path, mark: bytes) -> Path:
    """Corrupt a file in `folder` by flipping one bit of the first occurrence of `mark`, and return its path.

    Raises:
        Skip: No file contains `mark`, presumably because the node compresses or encodes its data.
    """
    for path in files(folder):
        data = bytearray(path.read_bytes())
        at = data.find(mark)
        if at >= 0:
            data[at + len(mark) // 2] ^= 0x10
            path.write_bytes(data)
            return path
    raise Skip("no file in the data directory contains a command's bytes verbatim")
