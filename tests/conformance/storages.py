"""Ways in which a node can overwrite its state file, for testing how the suite observes syncs.

`test_tutorial.py` makes the tutorial's node call one of these functions. They need not survive a torn write.
"""

import asyncio
import ctypes
import mmap
import os
import struct
from collections.abc import Generator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

IO_URING_SETUP = 425
IO_URING_ENTER = 426
ASYNCHRONOUS_IO_CALLS = {"x86_64": (206, 209, 208), "aarch64": (0, 2, 4)}
"""The numbers of io_setup, io_submit and io_getevents, by architecture."""


@contextmanager
def _opened(path: Path, size: int, flags: int = 0) -> Generator[int]:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | flags)
    try:
        os.ftruncate(descriptor, size)
        yield descriptor
    finally:
        os.close(descriptor)


def fsync(path: Path, data: bytes) -> None:
    with _opened(path, len(data)) as descriptor:
        os.write(descriptor, data)
        os.fsync(descriptor)


def o_dsync(path: Path, data: bytes) -> None:
    with _opened(path, len(data), os.O_DSYNC) as descriptor:
        os.write(descriptor, data)


def rwf_dsync(path: Path, data: bytes) -> None:
    with _opened(path, len(data)) as descriptor:
        # A Python that was built against an old C library, as conda-forge's is, has no flags for `os.pwritev`.
        dsync_flag = 2
        buffer = ctypes.create_string_buffer(data)
        vector = (ctypes.c_size_t * 2)(ctypes.addressof(buffer), len(data))
        written = ctypes.CDLL(None).pwritev2(descriptor, vector, 1, ctypes.c_long(0), dsync_flag)
        assert written == len(data)


def msync(path: Path, data: bytes) -> None:
    with _opened(path, len(data)) as descriptor, mmap.mmap(descriptor, len(data)) as mapping:
        mapping.write(data)
        mapping.flush()


def no_sync(path: Path, data: bytes) -> None:
    path.write_bytes(data)


def no_msync(path: Path, data: bytes) -> None:
    with _opened(path, len(data)) as descriptor, mmap.mmap(descriptor, len(data)) as mapping:
        mapping.write(data)


def late_fsync(path: Path, data: bytes) -> None:
    """Write now, but sync only after the node has sent its message."""
    no_sync(path, data)
    asyncio.get_running_loop().call_soon(fsync, path, data)


def late_o_dsync(path: Path, data: bytes) -> None:
    """Write synchronously, but only after the node has sent its message."""
    asyncio.get_running_loop().call_soon(o_dsync, path, data)


def o_dsync_on_another_file(path: Path, data: bytes) -> None:
    """Keep a file open with O_DSYNC, so that the suite delays all writes, but never sync the state."""
    _open_forever(path.with_name("other"))
    no_sync(path, data)


@cache
def _open_forever(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC)


def io_submit(path: Path, data: bytes) -> None:
    """Write with Linux asynchronous I/O and RWF_DSYNC."""
    with _opened(path, len(data)) as descriptor:
        _submit_write(descriptor, data)


def io_submit_beside_o_dsync(path: Path, data: bytes) -> None:
    """Also keep a file open with O_DSYNC, so that strace selects calls by their file and omits io_submit."""
    _open_forever(path.with_name("other"))
    io_submit(path, data)


def io_submit_elsewhere(path: Path, data: bytes) -> None:
    """Use Linux asynchronous I/O outside the data directory, but never sync the state."""
    _submit_write(_open_forever(path.parent.with_name("elsewhere")), data)
    no_sync(path, data)


def _submit_write(descriptor: int, data: bytes) -> None:
    """Write `data` durably at offset 0, and wait for that. See io_submit(2) for the layout."""
    _, submit, get_events = ASYNCHRONOUS_IO_CALLS[os.uname().machine]
    dsync_flag = 2
    write_command = 1
    buffer = ctypes.create_string_buffer(data)
    fields = (dsync_flag, write_command, descriptor, ctypes.addressof(buffer), len(data))
    request = ctypes.create_string_buffer(struct.pack("=12xIH2xIQQ24x", *fields))
    syscall = ctypes.CDLL(None).syscall
    one = ctypes.c_long(1)
    assert syscall(submit, _shared_context(), one, ctypes.byref(ctypes.pointer(request))) == 1
    assert syscall(get_events, _shared_context(), one, one, ctypes.create_string_buffer(32), None) == 1


@cache
def _shared_context() -> ctypes.c_ulong:
    """Return the process's context for Linux asynchronous I/O."""
    setup, _, _ = ASYNCHRONOUS_IO_CALLS[os.uname().machine]
    context = ctypes.c_ulong()
    assert ctypes.CDLL(None).syscall(setup, 1, ctypes.byref(context)) == 0
    return context


def io_uring(path: Path, data: bytes) -> None:
    """Write normally, and sync through io_uring. See io_uring_setup(2) for the layouts."""
    ring, parameters = _shared_ring()
    (tail_offset,) = struct.unpack_from("I", parameters, 44)
    (array_offset,) = struct.unpack_from("I", parameters, 64)
    (completion_head_offset,) = struct.unpack_from("I", parameters, 80)
    with (
        _opened(path, len(data)) as descriptor,
        mmap.mmap(ring, array_offset + 4) as queues,
        mmap.mmap(ring, 64, offset=0x10000000) as request,
    ):
        os.write(descriptor, data)
        request.write(struct.pack("BxHi56x", 3, 0, descriptor))  # IORING_OP_FSYNC
        (tail,) = struct.unpack_from("I", queues, tail_offset)
        struct.pack_into("I", queues, tail_offset, tail + 1)
        ctypes.CDLL(None).syscall(IO_URING_ENTER, ring, 1, 1, 1, None, None)  # Submit it, and wait for it.
        struct.pack_into("I", queues, completion_head_offset, tail + 1)


def idle_io_uring(path: Path, data: bytes) -> None:
    """Have an io_uring instance, as libuv does, but never sync."""
    _shared_ring()
    no_sync(path, data)


@cache
def _shared_ring() -> tuple[int, bytes]:
    """Return the descriptor of the process's io_uring instance, and its parameters."""
    parameters = ctypes.create_string_buffer(120)
    descriptor: int = ctypes.CDLL(None).syscall(IO_URING_SETUP, 1, parameters)
    return descriptor, parameters.raw
