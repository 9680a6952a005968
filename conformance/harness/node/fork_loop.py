"""The program of a fork server: imports modules once, then forks a process that runs a node's program.

`fork_server.py` runs this file with the Python of the node, so it uses only the standard library of 3.9:

    python fork_loop.py SOCKET SUITE_PID MODULES (SCRIPT | -m MODULE)

The descriptor SOCKET carries messages of a kind and a number, and one node runs at a time:

1. The server sends IMPORTED.
2. The suite sends START and a size, with the descriptors of the three standard streams. That many bytes of JSON
   follow: the arguments and the environment.
3. The node sends STARTED and its process id, unless it fails first.
4. The server sends ENDED and the node's exit status. The exchange can then repeat from step 2.
"""

from __future__ import annotations  # before Python 3.14, annotations are evaluated at once

import gc
import json
import os
import socket
import struct
import sys
import threading
from collections.abc import Callable
from importlib import import_module
from importlib.abc import InspectLoader
from importlib.util import find_spec
from types import ModuleType

MESSAGE = struct.Struct("!Bi")
IMPORTED, START, STARTED, ENDED = range(4)
PR_SET_PTRACER = 0x59616D61  # from <linux/prctl.h>


def main() -> None:
    """Fork nodes on request until the suite closes the socket. In each forked child, run the node's program."""
    descriptor, suite_pid, modules, *program = sys.argv[1:]
    allow_tracing = _allow_tracing_hook(int(suite_pid))  # before the node's modules can shadow ctypes
    is_module = program[0] == "-m"
    if not getattr(sys.flags, "safe_path", sys.flags.isolated):
        sys.path[0] = os.getcwd() if is_module else os.path.dirname(os.path.realpath(program[0]))
    for module in modules.split(","):
        import_module(module)
    if threading.active_count() > 1:
        print(
            "an import started a thread, which would not survive a fork; remove that module from --preload",
            file=sys.stderr,
            flush=True,
        )
        os._exit(1)  # `sys.exit` would wait for the thread
    gc.freeze()  # otherwise a collection in a node would copy the pages of all modules
    with socket.socket(fileno=int(descriptor)) as suite:
        arguments = _serve(suite, allow_tracing)
    if arguments is not None:
        _run(program[-1], arguments, is_module=is_module)


def _allow_tracing_hook(suite_pid: int) -> Callable[[], object]:
    """Return a function that lets the suite attach strace to the calling process, as `ptrace.py` explains."""
    try:
        import ctypes  # noqa: PLC0415

        prctl = ctypes.CDLL(None).prctl
    except ImportError, OSError, AttributeError:  # the node's Python lacks ctypes, or this is not Linux
        return lambda: None
    return lambda: prctl(PR_SET_PTRACER, ctypes.c_ulong(suite_pid), 0, 0, 0)


def _serve(suite: socket.socket, allow_tracing: Callable[[], object]) -> list[str] | None:
    """Fork a child for each START request. Return the node's arguments in a child, and None in the server."""
    suite.sendall(MESSAGE.pack(IMPORTED, 0))
    while True:
        start, streams, _, _ = socket.recv_fds(suite, MESSAGE.size, 3)
        if not start:
            return None
        request: tuple[list[str], dict[str, str]] = json.loads(
            suite.recv(MESSAGE.unpack(start)[1], socket.MSG_WAITALL)
        )
        arguments, environment = request
        if (pid := os.fork()) == 0:
            allow_tracing()
            _become_node(streams, environment)
            suite.sendall(MESSAGE.pack(STARTED, os.getpid()))  # only now, because the suite signals its group
            return arguments
        for stream in streams:
            os.close(stream)
        suite.sendall(MESSAGE.pack(ENDED, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))


def _become_node(streams: list[int], environment: dict[str, str]) -> None:
    os.setsid()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment.items() - os.environ.items())  # a variable without a name cannot be set


def _run(program: str, arguments: list[str], *, is_module: bool) -> None:
    """Run a script or module as `__main__`.

    `runpy` is unsuitable, because it restores the previous `__main__` while the program's threads still run.
    """
    main = sys.modules["__main__"] = ModuleType("__main__")
    if is_module:
        spec = find_spec(program)
        if spec is not None and spec.submodule_search_locations is not None:
            spec = find_spec(f"{program}.__main__")
        if spec is None or not isinstance(spec.loader, InspectLoader):
            sys.exit(f"no module named {program}")
        code = spec.loader.get_code(spec.name)
        main.__spec__ = spec
        main.__package__ = spec.parent
        main.__file__ = spec.origin
        program = str(spec.origin)
    else:
        main.__file__ = os.path.join(os.getcwd(), program)
        with open(program, "rb") as file:
            code = compile(file.read(), main.__file__, "exec", dont_inherit=True)
    assert code is not None, f"{program} has no code"
    sys.argv[:] = [program, *arguments]
    exec(code, vars(main))


if __name__ == "__main__":
    main()
