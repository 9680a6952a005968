"""Stand-ins for DNS and for a host that never answers."""

import contextlib
import socket
from collections.abc import Iterator
from typing import Any

import pytest


def fake_dns(monkeypatch: pytest.MonkeyPatch, name: str, *hosts: str) -> None:
    """Make `socket.getaddrinfo` resolve `name` to `hosts`, in that order."""
    found = socket.getaddrinfo

    def lookup(host: str, port: int, *args: Any, **kwargs: Any) -> Any:
        if host != name:
            return found(host, port, *args, **kwargs)
        return [entry for each in hosts for entry in found(each, port, *args, **kwargs)]

    monkeypatch.setattr(socket, "getaddrinfo", lookup)


@contextlib.contextmanager
def listening(host: str, port: int, backlog: int = 8) -> Iterator[socket.socket]:
    """Open a listening socket that never accepts a connection."""
    with socket.socket() as there:
        there.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        there.bind((host, port))
        there.listen(backlog)
        yield there


@contextlib.contextmanager
def black_hole(host: str, port: int) -> Iterator[None]:
    """Make connection attempts to the address hang, by filling the backlog of a listening socket."""
    with listening(host, port, 0), contextlib.ExitStack() as stack:
        for _ in range(16):
            sock = stack.enter_context(socket.socket())
            sock.settimeout(0.3)
            try:
                sock.connect((host, port))
            except TimeoutError:
                yield
                return
        raise AssertionError("the queue never got full")
