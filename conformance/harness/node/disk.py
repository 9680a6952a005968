"""Attaches strace to a node, simulates a full disk with a small tmpfs, and damages files."""

import asyncio
import contextlib
import os
import re
import shlex
import signal
from collections.abc import AsyncGenerator, Collection, Mapping
from pathlib import Path
from typing import Final, Self

import psutil

from conformance.harness.node.node import Node
from conformance.harness.node.strace_log import paths_in
from conformance.outcome import HarnessError, Incomplete, Unsupported

RENAMES: Final = "rename,renameat,renameat2"
"""System calls that rename a file."""
SECTOR: Final = 512
"""The number of bytes that a disk writes atomically. A torn write ends at a multiple of this size."""
_RENAME: Final = re.compile(r"\brename(?:at2?)?\((.*)")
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


def has_io_uring(node: Node) -> bool:
    """Return whether the running node has an io_uring instance open, which it may or may not use for files."""
    return bool(io_uring_descriptors(node))


def io_uring_descriptors(node: Node) -> list[int]:
    """Return the descriptors of a node's io_uring instances. A node that has exited has none."""
    found: list[int] = []
    # psutil lists only regular files and sockets.
    for descriptor in Path(f"/proc/{node.process.pid}/fd").glob("*"):
        with contextlib.suppress(OSError):  # It was closed just now.
            if os.readlink(descriptor) == _IO_URING:
                found.append(int(descriptor.name))
    return sorted(found)


def has_mapped(node: Node, part: str = "") -> bool:
    """Return whether the node has memory-mapped a file whose path contains `part` (by default, a data file)."""
    part = part or f"{Path(node.launch.data_dir).resolve()}/"
    try:
        return any(part in mapping.path for mapping in psutil.Process(node.process.pid).memory_maps())
    except psutil.ZombieProcess:
        return False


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

    `undone` is the number of changed bytes to revert, counting from the end. `SECTOR` reverts the part of the
    write in its last sector, 0 reverts all of it, and -5 all but its first 5 bytes. Space that the write
    preallocated remains.
    """
    had = old.ljust(len(new), b"\0")
    changed = [at for at, byte in enumerate(new) if at >= len(had) or byte != had[at]] or [len(new)]
    first = changed[0]
    end = changed[-1] + 1
    if undone == SECTOR:
        at = (end - 1) // SECTOR * SECTOR
    elif undone > 0:
        at = end - undone
    else:
        at = min(end, first - undone)
    at = max(first, at)
    if len(old) < end == len(new):
        return new[:at] + old[at:]
    return new[:at] + had[at:]


def read_files(folder: str) -> dict[tuple[Path, int], bytes]:
    """Return the contents of each file in `folder`, keyed by path and inode."""
    found: dict[tuple[Path, int], bytes] = {}
    for path in files(folder):
        with contextlib.suppress(FileNotFoundError):
            found[path, path.stat().st_ino] = path.read_bytes()
    return found


def changed_in_place(before: Mapping[tuple[Path, int], bytes], folder: str) -> dict[Path, tuple[bytes, bytes]]:
    """Return the old and new content of each file that has changed since `read_files` returned `before`.

    A file that was replaced by a rename is left out, because it is complete or missing, and never torn.
    """
    after = read_files(folder)
    return {file[0]: (before[file], new) for file, new in after.items() if before.get(file, new) != new}


def is_append(changes: Collection[tuple[bytes, bytes]]) -> bool:
    """Return whether the changes to a directory, each a file's old and new content, only extend a single file.

    Only then is every result of `torn` a state that a power cut can leave. Several files, or several places in
    one, may have been synced in turn, so that tearing them would damage data that was already durable.
    """
    return len(changes) == 1 and all(new.startswith(old.rstrip(b"\0")) for old, new in changes)


def flip_bit_in(folder: str | Path, mark: bytes) -> Path:
    """Corrupt a file in `folder` by flipping one bit of the first occurrence of `mark`, and return its path.

    Raises:
        Unsupported: No file contains `mark`, presumably because the node compresses or encodes its data.
    """
    for path in files(folder):
        data = bytearray(path.read_bytes())
        at = data.find(mark)
        if at >= 0:
            data[at + len(mark) // 2] ^= 0x10
            path.write_bytes(data)
            return path
    raise Unsupported(
        "no file contains a command's bytes verbatim, so the suite cannot find the entry to damage"
    )
