"""The program of a fork server: imports modules once, then forks a process that runs a node's program.

`fork_server.py` runs this file with the Python of the node, so it imports only the standard library:

    python fork_loop.py SOCKET MODULES (SCRIPT | -m MODULE)

The descriptor SOCKET carries numbers of 4 bytes, and one node runs at a time:

1. The server sends 0 when it has imported the MODULES.
2. The suite sends a size, with the descriptors of the three standard streams. So many bytes of JSON follow:
   the arguments and the environment.
3. The node sends its process id. Later, the server sends its exit status, and 2 may follow again.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import socket
import struct
import sys
import threading
from importlib import import_module

NUMBER = struct.Struct("!i")


def main() -> None:
    """Serves until the suite closes the socket. In a forked process, runs the node's program instead."""
    descriptor, modules, *program = sys.argv[1:]
    is_module = program[0] == "-m"
    if not sys.flags.safe_path:
        sys.path[0] = os.getcwd() if is_module else os.path.dirname(os.path.realpath(program[0]))
    for module in modules.split(","):
        import_module(module)
    if threading.active_count() > 1:
        print("an import has started a thread, which a forked process would lack", file=sys.stderr, flush=True)
        os._exit(1)  # `sys.exit` would wait for the thread
    gc.freeze()  # otherwise a collection in a node would copy the pages of all modules
    with socket.socket(fileno=int(descriptor)) as suite:
        arguments = _serve(suite)
    if arguments is None:
        return
    sys.argv[:] = [program[-1], *arguments]
    if is_module:
        runpy.run_module(program[-1], run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(program[-1], run_name="__main__")


def _serve(suite: socket.socket) -> list[str] | None:
    """Returns the node's arguments in each forked process, and None in the server."""
    suite.sendall(NUMBER.pack(0))
    while True:
        size, streams, _, _ = socket.recv_fds(suite, NUMBER.size, 3)
        if not size:
            return None
        request: tuple[list[str], dict[str, str]] = json.loads(
            suite.recv(NUMBER.unpack(size)[0], socket.MSG_WAITALL)
        )
        arguments, environment = request
        if (pid := os.fork()) == 0:
            _become_node(streams, environment)
            suite.sendall(NUMBER.pack(os.getpid()))  # only now, because the suite signals its group
            return arguments
        for stream in streams:
            os.close(stream)
        suite.sendall(NUMBER.pack(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))


def _become_node(streams: list[int], environment: dict[str, str]) -> None:
    os.setsid()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.environ.clear()
    os.environ.update(environment)


if __name__ == "__main__":
    main()
