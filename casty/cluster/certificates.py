"""`Certificates` reloads the TLS contexts of a node when its certificate files change.

Certificates are renewed by replacing files one after the other while connections come and go. So the files are
checked before each connection, and read again if they have changed. If they cannot be used, for example because
the new key is not written yet, the last usable ones stay.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable
from typing import NamedTuple

from casty.cluster.tls import TLS

SETTLED_AFTER = 2.0
"""Seconds after which every change of a file shows in its times. Younger files are read each time."""


class _Contexts(NamedTuple):
    server: ssl.SSLContext
    client: ssl.SSLContext


class Certificates:
    """The contexts for new connections. `note` gets the text of each change, and whether it is a problem."""

    def __init__(self, tls: TLS, note: Callable[[str, bool], None]) -> None:
        """Raises ssl.SSLError, which names the file, if one cannot be used."""
        self._tls = tls
        self._note = note
        self._stamp: object = None
        """The identities, sizes and times of the files when they were read."""
        self._is_settled = False
        """Whether any later change of the files changes that stamp."""
        self._is_broken = False
        self._in_use = self._read()

    def for_accepting(self) -> ssl.SSLContext:
        return self._latest().server

    def for_dialling(self) -> ssl.SSLContext:
        return self._latest().client

    def _latest(self) -> _Contexts:
        before, was_broken = self._stamp, self._is_broken
        try:
            if not self._is_settled or self._look()[0] != before:
                self._in_use = self._read()
        except OSError as error:  # ssl.SSLError is one
            self._is_settled, self._is_broken = False, True
            self._note(f"keeps its current TLS certificate, because the new one cannot be used: {error}", True)
        else:
            self._is_broken = False
            if was_broken or self._stamp != before:
                self._note(f"now uses the changed TLS certificate in {self._tls.cert}", False)
        return self._in_use

    def _read(self) -> _Contexts:
        started = time.time()
        stamp, changed = self._look()
        contexts = _Contexts(self._tls.server_context(), self._tls.client_context())
        self._stamp = stamp
        self._is_settled = stamp is not None and abs(started - changed) >= SETTLED_AFTER
        return contexts

    def _look(self) -> tuple[object, float]:
        """The stamp of the files now (None if one is missing), and the time of the last change."""
        try:
            found = [os.stat(path) for path in (self._tls.cert, self._tls.key, self._tls.ca)]
        except OSError:
            return None, 0.0
        stamp = [(f.st_dev, f.st_ino, f.st_size, f.st_mtime_ns, f.st_ctime_ns) for f in found]
        return stamp, max(max(f.st_mtime, f.st_ctime) for f in found)
