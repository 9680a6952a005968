"""The three ways in which a peer can close a connection on real sockets."""

import asyncio
import contextlib
import socket
import struct
import sys


def send_close_notify(transport: asyncio.Transport) -> None:
    transport.close()


def send_fin(transport: asyncio.Transport) -> None:
    with _duplicate_socket(transport) as duplicate, contextlib.suppress(OSError):
        duplicate.shutdown(socket.SHUT_WR)


def send_reset(transport: asyncio.Transport) -> None:
    no_linger = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)
    with _duplicate_socket(transport) as duplicate, contextlib.suppress(OSError):
        duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
    transport.abort()


def _duplicate_socket(transport: asyncio.Transport) -> socket.socket:
    """Return a real socket for a transport. uvloop's own socket object does not support `shutdown`."""
    return socket.fromfd(transport.get_extra_info("socket").fileno(), socket.AF_INET, socket.SOCK_STREAM)
