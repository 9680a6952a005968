"""A simulated power cut keeps exactly the synced data, and the seccomp filter works on both architectures."""

import ctypes
import json
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from conformance.harness.node.prerequisites import UNSHARE
from conformance.store import seccomp
from tests.support import ROOT


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.needs("namespaces")
def test_power_cut_keeps_data_synced_by_any_system_call(tmp_path: Path) -> None:
    command = [*UNSHARE, sys.executable, "-m", "tests.conformance.store.syncs", str(tmp_path / "disk")]
    left, untracked_sync = json.loads(subprocess.check_output(command, cwd=ROOT))
    old = ("during-syncfs", "fsync", "fdatasync", "cut", "renamed", "o-sync", "aio-fsync")
    others = {"never": "", "sparse": "old…end", "o-dsync": "older", "rwf-dsync": "new", "mapped": "new"}
    assert left == dict.fromkeys(old, "old") | others
    assert "a file without a name" in untracked_sync


def action(machine: str, number: int, *arguments: int) -> int:
    """Interpret the aarch64 seccomp filter for a system call from architecture `machine`, and return its
    action.
    """
    data = struct.pack(
        "iIQ6Q", number, seccomp.ARCHITECTURES[machine], 0, *arguments, *[0] * (6 - len(arguments))
    )
    code, at, value = seccomp.program("aarch64"), 0, 0
    while True:
        (kind, if_true, if_false, constant), at = code[at], at + 1
        if kind == seccomp.RETURN:
            return constant
        if kind == seccomp.LOAD:
            [value] = struct.unpack_from("I", data, constant)
        else:
            at += if_true if (value == constant if kind == seccomp.IF_EQUAL else value & constant) else if_false


def test_aarch64_seccomp_filter_intercepts_only_syncs() -> None:
    numbers = seccomp.numbers_on("aarch64")
    stopped = {name for name, number in numbers.items() if action("aarch64", number) == seccomp.NOTIFY}
    assert stopped == numbers.keys() - {"openat", "pwritev2", "openat2", "io_uring_setup", "seccomp"}
    assert action("aarch64", numbers["openat"], 0, 0, seccomp.O_DSYNC | 1) == seccomp.NOTIFY
    assert action("aarch64", numbers["io_uring_setup"]) == seccomp.NO_SUCH_CALL
    assert (action("aarch64", 64), action("x86_64", 64)) == (seccomp.ALLOW, seccomp.NOTIFY)


@pytest.mark.needs("libseccomp")
@pytest.mark.parametrize("machine", seccomp.ARCHITECTURES)
def test_syscall_numbers_match_libseccomp(machine: str) -> None:
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_arch_resolve_name.restype = ctypes.c_uint32
    token = seccomp.ARCHITECTURES[machine]
    assert library.seccomp_arch_resolve_name(machine.encode()) == token
    resolve = library.seccomp_syscall_resolve_name_arch
    known = {name: resolve(ctypes.c_uint32(token), name.encode()) for name in seccomp.NUMBERS}
    assert seccomp.numbers_on(machine) == {name: number for name, number in known.items() if number >= 0}
