"""A seccomp filter that suspends a node at each sync until the suite has recorded it.

Run as a program, `seccomp.py SOCKET COMMAND …` installs the filter, sends its descriptor over the socket, and
executes the command. This module therefore imports nothing from the suite. See seccomp(2) and
seccomp_unotify(2).

We do not use libseccomp: its Python bindings lack notifications, and versions before 2.6 cannot request
WAIT_KILLABLE_RECV. Without that flag, every signal from the Go runtime would restart a sync.
"""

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
"""The numbers of the relevant system calls, in the order of `ARCHITECTURES`. None means that it
lacks the call.
"""

O_DSYNC: Final = 0o10000
"""The open flag for synchronous data writes. O_SYNC includes this bit."""
RWF_SYNCS: Final = 0x2 | 0x4
_FLAGGED: Final = {"open": (1, O_DSYNC), "openat": (2, O_DSYNC), "pwritev2": (5, RWF_SYNCS)}
"""The calls that matter only with certain flags: the index of the flags argument, and the bits to look for."""
_ABSENT: Final = ("io_uring_setup", "openat2")
"""The calls that could sync without being observed. The filter fails them with ENOSYS, as an old
kernel would.
"""

ALLOW = 0x7FFF0000
NOTIFY = 0x7FC00000
NO_SUCH_CALL = 0x50000 | errno.ENOSYS
LOAD = 0x20
IF_EQUAL = 0x15
IF_ANY_BIT = 0x45
RETURN = 0x06
_RECEIVE = 0xC0502100
_SEND = 0xC0182101
_CONTINUE = 1
_NO_NEW_PRIVILEGES = 38
_SET_FILTER = 1
_NEW_LISTENER = 1 << 3
_WAIT_KILLABLE = 1 << 5

type Instruction = tuple[int, int, int, int]
"""A classic BPF instruction: the opcode, the jump offsets if true and if false, and a constant."""


class Call(NamedTuple):
    """A system call that the filter has suspended."""

    name: str
    """The name of the call, or an empty string if the program was built for another architecture."""
    thread: int
    arguments: tuple[int, ...]


def numbers_on(machine: str) -> dict[str, int]:
    """Return the numbers of the relevant system calls on an architecture such as "x86_64", by name."""
    column = list(ARCHITECTURES).index(machine)
    return {name: number for name, row in NUMBERS.items() if (number := row[column]) is not None}


def program(machine: str) -> list[Instruction]:
    """Return the BPF program of the filter for an architecture such as "x86_64".

    Its input, `struct seccomp_data`, has the call number at offset 0, the architecture at 4, and the arguments
    at 16.
    """
    allow = (RETURN, 0, 0, ALLOW)
    notify = (RETURN, 0, 0, NOTIFY)
    code = [(LOAD, 0, 0, 4), (IF_EQUAL, 1, 0, ARCHITECTURES[machine]), notify, (LOAD, 0, 0, 0)]
    for name, number in numbers_on(machine).items():
        action = [(RETURN, 0, 0, NO_SUCH_CALL) if name in _ABSENT else allow if name == "seccomp" else notify]
        if name in _FLAGGED:
            argument, bits = _FLAGGED[name]
            action = [(LOAD, 0, 0, 16 + 8 * argument), (IF_ANY_BIT, 0, 1, bits), notify, allow]
        code += [(IF_EQUAL, 0, len(action), number), *action]
    return [*code, allow]


def install() -> int:
    """Install the filter for this process and its children, and return the descriptor to pass to `calls`.

    Raises:
        OSError: The architecture or the kernel does not support the filter.
    """
    machine = os.uname().machine
    libc = ctypes.CDLL(None, use_errno=True)
    word = ctypes.c_ulong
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
    """Yield suspended system calls until the last filtered process has exited.

    Each call stays suspended until the caller asks for the next one.
    """
    machine = os.uname().machine
    poll = select.poll()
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
