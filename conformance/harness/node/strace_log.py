"""Parses the logs that `strace -f -y` writes. Positions in a log are byte offsets, which order its events."""

import ast
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

WRITES: Final = "write,pwrite64,writev,pwritev,pwritev2"
"""System calls that write to a file."""
DESCRIPTOR: Final = re.compile(r"(\d+)<([^>]*)>")
"""A file descriptor, followed by its path."""
STRING: Final = re.compile(r'"([^"\\]*(?:\\.[^"\\]*)*)"')
"""A quoted argument, such as a path or the data of a write."""
ASYNCHRONOUS_WRITES: Final = "the node writes with Linux asynchronous I/O, which the suite cannot follow"
"""Why a case is UNSUPPORTED if `submitted_writes` finds a file in the node's data directory."""

_LINE: Final = re.compile(rb"(\d+) +(?:<\.\.\. )?(\w+)(\(| resumed>)")
_INTERRUPTIONS: Final = (b"<unfinished ...>", b"<detached ...>")
_SUBMITTED_WRITE: Final = re.compile(r"IOCB_CMD_(?:PWRITEV?|FD?SYNC), [^}]*?aio_fildes=\d+<([^>]*)>")
_SYNCHRONOUS_FLAG: Final = re.compile(r"\b(?:O|RWF)_D?SYNC\b")


@dataclass(frozen=True, slots=True)
class Call:
    """A system call in a strace log."""

    name: str
    arguments: str
    started_at: int
    """The position of the line on which the call starts."""
    returned_at: int | None = None
    """The position of the line on which the call returns, or None if it is still in progress."""
    result: int | None = None
    """The return value, or None if the call failed or is still in progress."""

    @property
    def descriptor(self) -> tuple[int, Path] | None:
        """The number and path of the descriptor that is the first argument, if there is one."""
        match = DESCRIPTOR.match(self.arguments)
        return None if match is None else (int(match[1]), Path(unescape_path(match[2])))


def read_calls(log: Path) -> Iterator[Call]:
    """Yield the calls in a strace log in the order in which they returned, and then those in progress."""
    in_progress: dict[bytes, Call] = {}
    end = 0
    for line in log.read_bytes().splitlines(keepends=True):
        position = end
        end += len(line)
        if (match := _LINE.match(line)) is None:
            continue
        thread = match[1]
        name = match[2].decode()
        rest = line[match.end() :].rstrip()
        start = in_progress.pop(thread, None)
        if start is None or match[3] == b"(":
            start = Call(name, "", position)
        # strace prints the arguments at once, and completes the line when the call returns.
        if rest.endswith(_INTERRUPTIONS) or not line.endswith(b"\n"):
            for interruption in _INTERRUPTIONS:
                rest = rest.removesuffix(interruption)
            in_progress[thread] = Call(name, start.arguments + rest.decode("latin-1"), start.started_at)
            continue
        text = start.arguments + rest.decode("latin-1")
        if text.endswith(">"):  # The result is a descriptor, whose path may contain " = ".
            text = text.rpartition("<")[0]
        arguments, _, result = text.rpartition(" = ")
        number = re.match(r"0x[0-9a-f]+|\d+", result)
        yield Call(
            name,
            arguments.rstrip().removesuffix(")"),
            started_at=start.started_at,
            returned_at=position,
            result=None if number is None else int(number[0], 0),
        )
    yield from in_progress.values()


def has_synchronous_flag(arguments: str) -> bool:
    """Return whether the arguments of an open or a write have O_SYNC, O_DSYNC, RWF_SYNC or RWF_DSYNC."""
    after_strings = arguments.rpartition('"')[2]  # A path or the data could contain the name of a flag.
    return _SYNCHRONOUS_FLAG.search(after_strings) is not None


def submitted_writes(arguments: str) -> list[Path]:
    """Return the files that the arguments of an io_submit call ask the kernel to write or sync."""
    return [Path(unescape_path(path)) for path in _SUBMITTED_WRITE.findall(arguments)]


def unescape(literal: str) -> bytes:
    """Decode the content of a quoted string in strace's output."""
    value = ast.literal_eval(f'b"{literal}"')
    assert isinstance(value, bytes)
    return value


def unescape_path(literal: str) -> str:
    """Decode a path in strace's output, where quotes, angle brackets and non-ASCII bytes are escaped."""
    return os.fsdecode(unescape(literal)) if "\\" in literal else literal


def paths_in(arguments: str, working_directory: str) -> list[str]:
    """Return the paths among the arguments of a system call, as strace prints them.

    A relative path is resolved against the preceding descriptor, or else against `working_directory`.
    """
    base = working_directory
    found = list[str]()
    for match in re.finditer(rf"{STRING.pattern}|<([^>]*)>", arguments):
        if match[2] is not None:
            base = unescape_path(match[2])
        else:
            found.append(os.path.join(base, unescape_path(match[1])))
    return found
