"""`ResultChecks` finds out whether the state machines of the members differ: it compares their results. Pure.

Now and then the leader appends the checksums of the latest results. Each member compares them with its own. So
this state is no part of a snapshot: a member that has not applied some of the commands compares the others.
"""

from __future__ import annotations

import struct
from collections import deque
from typing import Final, NamedTuple
from zlib import crc32

from casty.replication.sessions import Response, Status
from casty.wire.packing import pack, unpack

RESULTS_MAX: Final = 10_000
"""If more commands are applied between two checks, only the last ones are compared."""

RESULTS: Final = 1000
SECONDS: Final = 30.0
"""A check is due after so many results, or after this time if there are any."""

_BYTES: Final = 4


class Difference(NamedTuple):
    """The first command with another result here than on the leader."""

    entry: int
    kind: str
    """The type of the command, and the name of the replicated actor that got it."""
    leader: str


class ResultChecks:
    """The results since the last check: those of commands with a session, because they are encoded anyway."""

    def __init__(self) -> None:
        self._results: deque[tuple[int, str, int]] = deque(maxlen=RESULTS_MAX)
        """The index, the kind of the command, and the checksum of the result."""
        self._since = 0.0

    def note(self, index: int, kind: str, response: Response) -> None:
        """Notes the response to a command that was applied."""
        # The text of an exception may hold addresses in memory.
        checksum = crc32(response.data) if response.status is Status.OK else 0
        self._results.append((index, kind, checksum))

    def check_due(self, leader: str, now: float) -> bytes | None:
        """The check that the leader appends now (spec REQUEST-7); None if none is due. `now` is in seconds."""
        if not self._results:
            self._since = now
            return None
        if len(self._results) < RESULTS and now - self._since < SECONDS:
            return None
        self._since = now
        checksums = struct.pack(f"!{len(self._results)}I", *[checksum for _, _, checksum in self._results])
        return pack([leader, self._results[-1][0], checksums])

    def compare(self, check: bytes) -> Difference | None:
        """Compares the results here with those in a check, and forgets them. Raises ValueError for an invalid
        check.
        """
        match unpack(check):
            case [str(leader), int(last), bytes(data)]:
                pass
            case other:
                msg = f"{other!r:.200} does not hold the checksums of results"
                raise ValueError(msg)
        results = list[tuple[int, str, int]]()
        while self._results and self._results[0][0] <= last:
            results.append(self._results.popleft())
        checksums = struct.unpack(f"!{len(data) // _BYTES}I", data[: len(data) // _BYTES * _BYTES])
        count = min(len(results), len(checksums))  # both end with the same command
        pairs = zip(results[len(results) - count :], checksums[len(checksums) - count :], strict=True)
        for (index, kind, here), there in pairs:
            if here != there:
                return Difference(index, kind, leader)
        return None

    def clear(self) -> None:
        """Forgets all results, because another state has replaced that of before."""
        self._results.clear()
