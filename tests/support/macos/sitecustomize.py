"""Make Python on Linux look like Python on macOS, to find code and tests that assume Linux.

Python imports this module at startup if its directory is on `PYTHONPATH`, so it applies to subprocesses too:

    ./tools/dev run env PYTHONPATH=$PWD/tests/support/macos python -m pytest tests/storage

The kernel is still Linux. A passing run shows that the code uses nothing that macOS lacks, and that its
branches for macOS run. It proves nothing about kqueue, APFS or the cost of `F_FULLFSYNC`.
"""

import builtins
import errno
import fcntl
import importlib.machinery
import io
import os
import resource
import select
import selectors
import socket
import sys
import sysconfig
import time
import types
from collections.abc import Callable, Sequence
from typing import Any, Final

LINUX_ONLY_ATTRIBUTES: Final = {
    os: [
        "O_DIRECT",
        "O_NOATIME",
        "O_PATH",
        "O_TMPFILE",
        "POSIX_FADV_DONTNEED",
        "copy_file_range",
        "eventfd",
        "fdatasync",
        "memfd_create",
        "pidfd_open",
        "pipe2",
        "posix_fadvise",
        "posix_fallocate",
        "sched_getaffinity",
        "sched_setaffinity",
        "setns",
        "splice",
        "unshare",
    ],
    resource: ["prlimit"],
    select: ["epoll"],
    selectors: ["EpollSelector"],
    socket: ["SO_PEERCRED", "TCP_CORK", "TCP_INFO", "TCP_KEEPIDLE", "TCP_QUICKACK", "TCP_USER_TIMEOUT"],
    time: ["CLOCK_BOOTTIME", "pthread_getcpuclockid"],
}
LINUX_ONLY_PATHS: Final = ("/proc/", "/dev/shm/", "/dev/full/")
LINUX_ONLY_PROCESS_METHODS: Final = (
    "cpu_affinity",
    "cpu_num",
    "io_counters",
    "ionice",
    "memory_maps",
    "rlimit",
)
"""The methods of `psutil.Process` that do not exist on macOS."""
PROC_ALIAS: Final = "//proc"
"""A spelling of /proc that is not hidden, through which the imitation and psutil ask the kernel."""
F_FULLFSYNC: Final = 51
"""The `fcntl` command with which macOS flushes a file through the drive's cache."""
DEFAULT_DESCRIPTOR_LIMIT: Final = 256
"""The soft limit on open files in a macOS terminal."""


def replace(owner: object, name: str, value: object) -> None:
    """Call `setattr`, for an attribute that type checkers would not allow to be assigned directly."""
    setattr(owner, name, value)


def report_darwin() -> None:
    """Set `sys.platform` to "darwin", and stub the macOS module that urllib then imports."""
    sysconfig.get_config_vars()  # Cache the build settings now, because their file is named after the platform.
    importlib.import_module("ctypes.util")  # On macOS, it looks up functions that Linux's C library lacks.
    replace(sys, "platform", "darwin")

    system_proxies = types.ModuleType("_scproxy")  # imported by urllib
    replace(system_proxies, "_get_proxies", dict)
    replace(system_proxies, "_get_proxy_settings", lambda: {"exclude_simple": True})
    sys.modules[system_proxies.__name__] = system_proxies


def remove_linux_only_attributes() -> None:
    for module, names in LINUX_ONLY_ATTRIBUTES.items():
        for name in names:
            vars(module).pop(name, None)  # Some builds of Python lack a few of them already.
    replace(selectors, "DefaultSelector", selectors.PollSelector)
    replace(os, "process_cpu_count", os.cpu_count)  # Linux's version calls `sched_getaffinity`.


def add_full_fsync() -> None:
    """Provide the `fcntl` command `F_FULLFSYNC`, as a plain `fsync`."""
    linux_fcntl = fcntl.fcntl
    linux_fsync = os.fsync

    def macos_fcntl(descriptor: int, command: int, argument: Any = 0, /) -> object:
        if command == F_FULLFSYNC:
            linux_fsync(descriptor)
            return 0
        return linux_fcntl(descriptor, command, argument)

    replace(fcntl, "F_FULLFSYNC", F_FULLFSYNC)
    replace(fcntl, "fcntl", macos_fcntl)


def refuse_extra_loopback_addresses() -> None:
    """Refuse to bind any address in 127.0.0.0/8 other than 127.0.0.1, the only one that macOS configures."""
    linux_bind = socket.socket.bind

    def macos_bind(self: socket.socket, address: Any, /) -> None:
        if self.family == socket.AF_INET and address[0].startswith("127.") and address[0] != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, "Can't assign requested address")
        linux_bind(self, address)

    replace(socket.socket, "bind", macos_bind)


def refuse_options_on_ended_connections() -> None:
    """Make `setsockopt` fail once a connection has been reset, or shut down in both directions."""
    linux_setsockopt = socket.socket.setsockopt

    def macos_setsockopt(self: socket.socket, *arguments: Any) -> None:
        if self.fileno() >= 0:
            poll = select.poll()
            poll.register(self, select.POLLRDHUP)
            if any(events & select.POLLRDHUP and events & select.POLLHUP for _, events in poll.poll(0)):
                raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        linux_setsockopt(self, *arguments)

    replace(socket.socket, "setsockopt", macos_setsockopt)


def refuse_signals_to_zombie_groups() -> None:
    """Make `killpg` raise PermissionError if all members of the group have exited but are not yet reaped."""
    linux_killpg = os.killpg

    def macos_killpg(group: int, number: int, /) -> None:
        linux_killpg(group, 0)
        if not has_live_member(group):
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
        linux_killpg(group, number)

    replace(os, "killpg", macos_killpg)


def has_live_member(group: int) -> bool:
    """Return whether a process group has a member that is not a zombie."""
    for pid in filter(str.isdecimal, os.listdir(PROC_ALIAS)):
        try:
            with open(f"{PROC_ALIAS}/{pid}/stat", "rb") as file:
                state, _, its_group, *_ = file.read().rpartition(b")")[2].split()
        except OSError:
            continue  # It has exited just now.
        if int(its_group) == group and state != b"Z":
            return True
    return False


class WithoutLinuxPaths:
    """Wraps a function that takes a path, so that it finds nothing in `LINUX_ONLY_PATHS`.

    Like the built-in function that it wraps, and unlike a closure, it does not become a method when it is
    stored in a class.
    """

    is_hiding = True

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self.__name__ = function.__name__

    def __call__(self, *args: Any, **kwargs: Any) -> object:
        if self.is_hiding and args and isinstance(args[0], str | bytes | os.PathLike):
            path = os.fsdecode(args[0])
            if f"{path}/".startswith(LINUX_ONLY_PATHS):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return self._function(*args, **kwargs)


def hide_linux_only_paths() -> None:
    macos_open = WithoutLinuxPaths(open)
    replace(builtins, "open", macos_open)
    replace(io, "open", macos_open)

    for name in ("listdir", "lstat", "open", "readlink", "scandir", "stat"):
        function = getattr(os, name)
        wrapper = WithoutLinuxPaths(function)
        replace(os, name, wrapper)
        # shutil looks functions up in these sets to decide whether it can use them safely.
        for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if function in supported:
                supported.add(wrapper)


class PsutilImporter(importlib.machinery.SourceFileLoader):
    """Imports psutil with its backend for Linux, and then removes what its backend for macOS lacks.

    The backend for macOS needs a C extension and a kernel that are not here. psutil may therefore read /proc,
    which stands in for the system calls that it would make on a Mac.
    """

    @classmethod
    def find_spec(
        cls, name: str, path: Sequence[str] | None, target: types.ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name != "psutil":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path, target)
        if spec is not None and spec.origin is not None:
            spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module: types.ModuleType) -> None:
        replace(sys, "platform", "linux")
        WithoutLinuxPaths.is_hiding = False
        try:
            super().exec_module(module)
        finally:
            WithoutLinuxPaths.is_hiding = True
            replace(sys, "platform", "darwin")
        replace(module, "PROCFS_PATH", PROC_ALIAS)

        for name in LINUX_ONLY_PROCESS_METHODS:
            if hasattr(module.Process, name):
                delattr(module.Process, name)

        def list_all_sockets(kind: str = "inet") -> None:
            raise module.AccessDenied  # On macOS, only root may do this.

        replace(module, "net_connections", list_all_sockets)


def lower_descriptor_limit() -> None:
    """Lower the soft limit on open files to macOS's default of 256.

    Only the first process does so, because children must inherit a limit that their parent raised.
    """
    if "MACOS_LIMIT_APPLIED" in os.environ:
        return
    os.environ["MACOS_LIMIT_APPLIED"] = "1"
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, DEFAULT_DESCRIPTOR_LIMIT), hard))


remove_linux_only_attributes()  # first, because the next step imports modules that look for them
report_darwin()
add_full_fsync()
refuse_extra_loopback_addresses()
refuse_options_on_ended_connections()
refuse_signals_to_zombie_groups()
hide_linux_only_paths()
sys.meta_path.insert(0, PsutilImporter)
lower_descriptor_limit()
