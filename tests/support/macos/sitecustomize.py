"""Make Python on Linux look like Python on macOS, to find code and tests that assume Linux.

Python imports this module at startup if its directory is on `PYTHONPATH`, so it applies to subprocesses too:

    PYTHONPATH=$PWD/tests/support/macos ./tools/dev test

The kernel is still Linux. A passing run shows that the code uses nothing that macOS lacks, and that its
branches for macOS run. It proves nothing about kqueue, APFS or the cost of `F_FULLFSYNC`.
"""

import builtins
import errno
import fcntl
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
from collections.abc import Callable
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
F_FULLFSYNC: Final = 51
"""The `fcntl` command with which macOS flushes a file through the drive's cache."""
DEFAULT_DESCRIPTOR_LIMIT: Final = 256
"""The soft limit on open files in a macOS terminal."""


def replace(owner: object, name: str, value: object) -> None:
    """Set an attribute that type checkers consider constant or unknown."""
    setattr(owner, name, value)


def report_darwin() -> None:
    """Set `sys.platform`, and provide what the standard library then expects to find."""
    sysconfig.get_config_vars()  # Cache the build settings now, because their file is named after the platform.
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


class WithoutProc:
    """Wraps a function that takes a path, so that it finds nothing under /proc.

    Like the built-in function that it wraps, and unlike a closure, it does not become a method when it is
    stored in a class.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self.__name__ = function.__name__

    def __call__(self, *args: Any, **kwargs: Any) -> object:
        if args and isinstance(args[0], str | bytes | os.PathLike):
            path = os.fsdecode(args[0])
            if path == "/proc" or path.startswith("/proc/"):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return self._function(*args, **kwargs)


def hide_proc() -> None:
    open_without_proc = WithoutProc(open)
    replace(builtins, "open", open_without_proc)
    replace(io, "open", open_without_proc)

    for name in ("listdir", "lstat", "open", "readlink", "scandir", "stat"):
        function = getattr(os, name)
        wrapper = WithoutProc(function)
        replace(os, name, wrapper)
        # shutil looks functions up in these sets to decide whether it can use them safely.
        for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if function in supported:
                supported.add(wrapper)


def lower_descriptor_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, DEFAULT_DESCRIPTOR_LIMIT), hard))


report_darwin()
remove_linux_only_attributes()
add_full_fsync()
refuse_extra_loopback_addresses()
hide_proc()
lower_descriptor_limit()
