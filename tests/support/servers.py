"""A TCP server for tests that works both in virtual time and with real sockets."""

import asyncio
import socket
import sys
from collections.abc import Awaitable, Callable
from typing import Self

from casty.base import platform

type Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

BACKLOG = 100
POLL_SECONDS = 0.02  # more than one step of the clock on Windows, or the timer would be due at once


class StreamServer:
    """A replacement for `asyncio.start_server`, which is not available in virtual time.

    The server listens on the loopback address from its creation until `close` is called or its `with` block
    exits.

    Args:
        handler: Called with the reader and the writer of each accepted connection.
        port: The port to listen on, or 0 for an ephemeral port.
    """

    def __init__(self, handler: Handler, port: int = 0) -> None:
        self._handler = handler
        self._loop = asyncio.get_running_loop()
        self._accepting: set[asyncio.Task[object]] = set()
        self._is_closed = False
        self._socket = platform.current().socket(socket.AF_INET)
        if sys.platform != "win32":  # There, the option would let two servers share a port.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.setblocking(False)
        self._socket.bind(("127.0.0.1", port))
        self._socket.listen(BACKLOG)
        self.port: int = self._socket.getsockname()[1]
        self._poll_timer: asyncio.TimerHandle | None = None
        try:
            self._loop.add_reader(self._socket, self._accept)
        except NotImplementedError:  # the proactor event loop of Windows
            self._poll()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop listening. Connections that were already accepted stay open."""
        if not self._is_closed:
            self._is_closed = True
            if self._poll_timer is None:
                self._loop.remove_reader(self._socket)
            else:
                self._poll_timer.cancel()
            self._socket.close()

    def _poll(self) -> None:
        """Accept connections periodically. Unlike a pending `sock_accept`, a timer can be canceled at once."""
        self._poll_timer = self._loop.call_later(POLL_SECONDS, self._poll)
        self._accept()

    def _accept(self) -> None:
        while not self._is_closed:
            try:
                connection, _ = self._socket.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            connection.setblocking(False)
            task = self._loop.create_task(self._loop.connect_accepted_socket(self._new_protocol, connection))
            self._accepting.add(task)
            task.add_done_callback(self._accepting.discard)

    def _new_protocol(self) -> asyncio.StreamReaderProtocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._handler)
