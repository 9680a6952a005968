"""`ResultChecks` finds out whether the state machines of the members differ: it compares their results. Pure.

Now and then the leader appends the checksums of the latest results. Each member compares them with its own. So
this state is no part of a snapshot: a member that has not applied some of the commands compares the others.
"""

from __future__ import annotations

import struct
from collections import Counter, deque
from collections.abc import Sequence
from typing import Final, NamedTuple
from zlib import crc32

from casty.replicated.sessions import Response, Status
from casty.values.packing import pack, unpack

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


class Agreement(NamedTuple):
    """How far a member's results were those of the checks in the log (spec PEER-21)."""

    first: int
    last: int
    checksum: int | None = None
    """Its own result of the entry `last`, if that was another one. It then compares no more."""

    def encode(self) -> bytes:
        """As a report holds it."""
        return (
            struct.pack("!QQ", self.first, self.last) if self.checksum is None else struct.pack("!QQI", *self)
        )

    @classmethod
    def decode(cls, data: bytes) -> Agreement | None:
        """The agreement in a report; None for any other data."""
        layout = {16: "!QQ", 20: "!QQI"}.get(len(data))
        return None if layout is None else cls(*struct.unpack(layout, data))

    def result_of(self, entry: int) -> int | None:
        """The member's result of that entry: its checksum, -1 for that of the check, None if it is unknown."""
        if not self.first <= entry <= self.last:
            return None
        return self.checksum if entry == self.last and self.checksum is not None else -1


def majority_against(mine: Agreement, others: Sequence[Agreement], voters: int) -> int | None:
    """An entry for which a majority of the voters agree on another result than this member; None if there is
    none. `others` are those of the other voters."""
    for entry in sorted({each.last for each in (mine, *others) if each.checksum is not None}):
        votes = Counter(other.result_of(entry) for other in others)
        here = mine.result_of(entry)
        if here is not None and any(
            result not in (None, here) and 2 * n > voters for result, n in votes.items()
        ):
            return entry
    return None


class ResultChecks:
    """The results since the last check: those of commands with a session, because they are encoded anyway."""

    def __init__(self) -> None:
        self._results: deque[tuple[int, str, int]] = deque(maxlen=RESULTS_MAX)
        """The index, the kind of the command, and the checksum of the result."""
        self._since = 0.0
        self.agreement: Agreement | None = None

    def note(self, index: int, kind: str, response: Response) -> None:
        """Notes the response to a command that was applied."""
        # The text of an exception may hold addresses in memory.
        checksum = crc32(response.data) if response.status is Status.OK else 0
        self._results.append((index, kind, checksum))

    def check_due(self, leader: str, now: float, schema: int = 0) -> bytes | None:
        """The check that the leader appends now (spec REQUEST-7); None if none is due.

        `now` is in seconds. `schema` is the checksum of the members' schema.
        """
        if not self._results:
            self._since = now
            return None
        if len(self._results) < RESULTS and now - self._since < SECONDS:
            return None
        self._since = now
        checksums = struct.pack(f"!{len(self._results)}I", *[checksum for _, _, checksum in self._results])
        return pack([leader, self._results[-1][0], checksums, schema])

    def compare(self, check: bytes, schema: int = 0, *, is_old: bool = False) -> Difference | None:
        """Compares the results here with those in a check, and forgets them. Raises ValueError for an invalid
        check.

        A check of another `schema` shows nothing. One that `is_old` may be that of another version of the
        program, so it is no part of `agreement`.
        """
        match unpack(check):
            case [str(leader), int(last), bytes(data), int(theirs)]:
                pass
            case other:
                msg = f"{other!r:.200} does not hold the checksums of results"
                raise ValueError(msg)
        results = list[tuple[int, str, int]]()
        while self._results and self._results[0][0] <= last:
            results.append(self._results.popleft())
        checksums = struct.unpack(f"!{len(data) // _BYTES}I", data[: len(data) // _BYTES * _BYTES])
        count = min(len(results), len(checksums)) if theirs == schema else 0  # both end with the same command
        pairs = zip(results[len(results) - count :], checksums[len(checksums) - count :], strict=True)
        for (index, kind, here), there in pairs:
            if here != there:
                if not is_old:
                    self._agree(results[-count][0], index, here)
                return Difference(index, kind, leader)
        if count and not is_old:
            self._agree(results[-count][0], results[-1][0])
        return None

    def _agree(self, first: int, last: int, checksum: int | None = None) -> None:
        before = self.agreement
        if before is None or before.checksum is None:
            self.agreement = Agreement(first if before is None else before.first, last, checksum)

    def clear(self) -> None:
        """Forgets the results, because other members have other ones for a good reason. A difference stays."""
        self._results.clear()
        if self.agreement is not None and self.agreement.checksum is None:
            self.agreement = None
