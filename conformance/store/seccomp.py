"""A seccomp filter that stops a node at each system call that makes data durable, until the suite has seen it.

As a program, `seccomp.py SOCKET COMMAND …` installs the filter, sends its descriptor, and becomes the command.
So this module imports nothing of the suite. See seccomp(2) and seccomp_unotify(2).

The bindings of libseccomp on PyPI have no notifications, and libseccomp before 2.6 cannot ask for
WAIT_KILLABLE_RECV. Without that, each signal of the Go runtime would begin a sync again.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import select
import signal
import socket
import struct
import sys
from collections.abc import Iterator
from typing import Final, NamedTuple

ARCHITECTURES: Final = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
NUMBERS: Final[dict[str, tuple[int | None, int | None]]] = {
    "fsync": (74, 82), "fdatasync": (75, 83), "msync": (26, 227), "sync": (162, 81), "syncfs": (306, 267),
    "io_submit": (209, 2), "pwritev2": (328, 287), "open": (2, None), "openat": (257, 56), "rename": (82, None),
    "renameat": (264, 38), "renameat2": (316, 276), "unlink": (87, None), "unlinkat": (263, 35),
    "io_uring_setup": (425, 425), "openat2": (437, 437), "seccomp": (317, 277),
}  # fmt: skip
"""The system calls, with their numbers on each of the architectures."""

O_DSYNC: Final = 0o10000
"""O_SYNC has this bit, too."""
RWF_SYNCS: Final = 0x2 | 0x4
_FLAGGED: Final = {"open": (1, O_DSYNC), "openat": (2, O_DSYNC), "pwritev2": (5, RWF_SYNCS)}
"""These calls matter only if that argument has one of these bits."""
_ABSENT: Final = ("io_uring_setup", "openat2")
"""They could sync unseen, so they fail as on an old kernel."""

ALLOW, NOTIFY, NO_SUCH_CALL = 0x7FFF0000, 0x7FC00000, 0x50000 | errno.ENOSYS
LOAD, IF_EQUAL, IF_ANY_BIT, RETURN = 0x20, 0x15, 0x45, 0x06
_RECEIVE, _SEND, _CONTINUE = 0xC0502100, 0xC0182101, 1
_NO_NEW_PRIVILEGES, _SET_FILTER, _NEW_LISTENER, _WAIT_KILLABLE = 38, 1, 1 << 3, 1 << 5

type Instruction = tuple[int, int, int, int]
"""Of classic BPF: the code, how many instructions to skip if true and if false, and a constant."""


class Call(NamedTuple):
    """A system call that waits."""

    name: str
    """Empty for any call of a program of another architecture."""
    thread: int
    arguments: tuple[int, ...]


def numbers_on(machine: str) -> dict[str, int]:
    """The numbers of the calls that this architecture has."""
    column = list(ARCHITECTURES).index(machine)
    return {name: number for name, row in NUMBERS.items() if (number := row[column]) is not None}


def program(machine: str) -> list[Instruction]:
    """The filter. Its input has the number of the call at offset 0, the architecture at 4, and the arguments
    from 16 on."""
    allow, notify = (RETURN, 0, 0, ALLOW), (RETURN, 0, 0, NOTIFY)
    code = [(LOAD, 0, 0, 4), (IF_EQUAL, 1, 0, ARCHITECTURES[machine]), notify, (LOAD, 0, 0, 0)]
    for name, number in numbers_on(machine).items():
        action = [(RETURN, 0, 0, NO_SUCH_CALL) if name in _ABSENT else allow if name == "seccomp" else notify]
        if name in _FLAGGED:
            argument, bits = _FLAGGED[name]
            action = [(LOAD, 0, 0, 16 + 8 * argument), (IF_ANY_BIT, 0, 1, bits), notify, allow]
        code += [(IF_EQUAL, 0, len(action), number), *action]
    return [*code, allow]


def install() -> int:
    """Filters this process and its children. Returns the descriptor for `calls`. Raises OSError."""
    machine, libc, word = os.uname().machine, ctypes.CDLL(None, use_errno=True), ctypes.c_ulong
    if machine not in ARCHITECTURES:
        raise OSError(f"no seccomp filter is available for the architecture {machine}")
    code = program(machine)
    packed = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in code))
    libc.prctl(_NO_NEW_PRIVILEGES, word(1), word(0), word(0), word(0))
    numbers = map(word, (numbers_on(machine)["seccomp"], _SET_FILTER, _NEW_LISTENER | _WAIT_KILLABLE))
    listener: int = libc.syscall(*numbers, struct.pack("HP", len(code), ctypes.addressof(packed)))
    if listener < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return listener


def calls(listener: int) -> Iterator[Call]:
    """The calls, until the last filtered process has ended. Each continues when the next one is asked for."""
    machine, poll = os.uname().machine, select.poll()
    names = {(ARCHITECTURES[machine], number): name for name, number in numbers_on(machine).items()}
    poll.register(listener, select.POLLIN)
    while poll.poll()[0][1] & select.POLLIN:
        with contextlib.suppress(FileNotFoundError, InterruptedError):  # the thread was killed meanwhile
            fcntl.ioctl(listener, _RECEIVE, note := bytearray(80))
            ticket, thread, _, number, architecture, _, *arguments = struct.unpack("QIIiIQ6Q", note)
            yield Call(names.get((architecture, number), ""), thread, tuple(arguments))
            fcntl.ioctl(listener, _SEND, struct.pack("QqiI", ticket, 0, 0, _CONTINUE))


if __name__ == "__main__":
    with socket.socket(fileno=int(sys.argv[1])) as channel:
        socket.send_fds(channel, [b"."], [install()])
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and a command would inherit that
        signal.signal(ignored, signal.SIG_DFL)
    os.execvp(sys.argv[2], sys.argv[2:])
