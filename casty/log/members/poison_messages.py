"""`PoisonDetector` finds a message that ends the process, and sets it aside (ACTOR-86, spec REPLICA-17).

How it works. While a message runs, its id is in a memory-mapped file, which outlives the process. At the next
start, the member tells that id to the others. The message is then a suspect on each of them, until it has run
there to its end. If a suspect ends a process, it is set aside.

What must never happen: `kill -9` sets a message aside that is only frequent. So two crashes count only if the
member of the second has known of the first, and has not seen the message end since.
"""

from __future__ import annotations

import contextlib
import struct
from pathlib import Path
from typing import Final
from zlib import crc32

from casty.base import platform
from casty.base.disk import Disk
from casty.base.logs import logger_of
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.node import Node
from casty.network.observer import MeshObserver

logger = logger_of(__name__)

FILE: Final = "running"

CRASH_SECONDS: Final = 600
"""A crash counts so long. A deploy may have corrected the code by then."""

SUSPECT_SECONDS: Final = 60
"""A message that ends processes comes again at once. A later end is another accident."""

CRASHES_MAX: Final = 32
"""A member keeps so many of its own."""

_CRASH: Final = struct.Struct(">QQ")
"""The id of the message, and the time of the next start in seconds since 1970."""

_MARKER_BYTES: Final = 8
_WAS_SUSPECT: Final = 1
"""The lowest bit of an id in the file or in a hello."""


_NAME_BITS: Final = 0xFFFF_FFFE


def id_of(name: str, address: str, identity: bytes) -> int:
    """`identity` is the cause of a stored message. Of a request it is the message, which a client may
    repeat."""
    return crc32(identity, crc32(address.encode())) << 32 | crc32(name.encode()) & _NAME_BITS


class PoisonDetector(MeshObserver):
    """The recent crashes of this member, and of those that it has met."""

    def __init__(self, node: Node, mesh: Mesh) -> None:
        self._node = node
        self._platform = platform.current()
        self._marker = memoryview(bytearray(_MARKER_BYTES)).cast("Q")
        self._own: list[tuple[int, int]] = []
        self._suspects: dict[int, int] = {}
        self._quarantined: dict[int, int] = {}
        """Both have the time of the crash for each id."""
        self._all: set[tuple[int, int]] = set()
        mesh.subscribe(self)
        node.on_tick(self._forget_old)

    def open(self, directory: Path) -> None:
        """Reads what the last process has left. The node holds the lock of the directory."""
        try:
            data = (self._platform.disk or Disk()).map(
                directory / FILE, _MARKER_BYTES + CRASHES_MAX * _CRASH.size
            )
        except OSError as error:
            logger.warning("%s will not know a message that ends its process: %s", self._node.known_as, error)
            return
        self._marker = data[:_MARKER_BYTES].cast("Q")
        if self._marker[0]:
            text = "the last process of %s has ended while the message %016x of a replicated actor ran"
            logger.warning(text, self._node.known_as, self._marker[0] & ~_WAS_SUSPECT)
            latest = _CRASH.pack(self._marker[0], max(0, int(self._platform.time())))
            data[_MARKER_BYTES:] = latest + bytes(data[_MARKER_BYTES : -_CRASH.size])
            self._marker[0] = 0
        self._own = list(_CRASH.iter_unpack(data[_MARKER_BYTES:]))
        self._learn(self.recent())

    def recent(self) -> bytes:
        """This member's crashes, for its hello."""
        return b"".join(
            _CRASH.pack(marker, time) for marker, time in self._own if marker and self._counts(time)
        )

    def peer_up(self, connection: Connection) -> None:
        if (hello := connection.hello) is not None and hello.member:
            with contextlib.suppress(struct.error):
                self._learn(hello.crashes[: CRASHES_MAX * _CRASH.size])

    def _learn(self, crashes: bytes) -> None:
        for marker, time in set(_CRASH.iter_unpack(crashes)) - self._all:
            self._all.add((marker, time))
            known = self._quarantined if marker & _WAS_SUSPECT else self._suspects
            known[marker & ~_WAS_SUSPECT] = time
        self._forget_old()

    def _counts(self, time: int, seconds: int = CRASH_SECONDS) -> bool:
        return abs(self._platform.time() - time) < seconds

    def _forget_old(self) -> None:
        if self._all:
            self._all = {(marker, time) for marker, time in self._all if self._counts(time)}
            self._quarantined = {each: time for each, time in self._quarantined.items() if self._counts(time)}
            self._suspects = {
                each: time for each, time in self._suspects.items() if self._counts(time, SUSPECT_SECONDS)
            }

    @property
    def are_known(self) -> bool:
        return bool(self._all)

    def delay(self, message_id: int, *, is_committed: bool) -> str | None:
        """Why a stored message must wait because of other messages for actors of its name; None if it may
        run."""
        name = message_id & _NAME_BITS
        if message_id in self._quarantined:
            return None
        if sum(each & _NAME_BITS == name for each in self._quarantined) > 1:
            return f"several messages for actors of this name have ended processes within {CRASH_SECONDS} s"
        if not is_committed and any(each & _NAME_BITS == name for each, _ in self._all):
            return "it waits for its commit, so that it has the same id after a crash"
        return None

    def enter(self, message_id: int) -> bool:
        """Notes that the message runs until `leave`. Returns False instead if it is set aside."""
        if message_id in self._quarantined:
            return False
        self._marker[0] = (
            message_id if self._suspects.pop(message_id, None) is None else message_id | _WAS_SUSPECT
        )
        return True

    def leave(self) -> None:
        self._marker[0] = 0
