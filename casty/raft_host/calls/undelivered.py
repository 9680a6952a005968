"""The results that did not fit in the leader's answer, until their caller asks again. Pure.

The sessions cannot be relied on for them. One request can produce more results than the sessions keep, so its
caller would lose some in a healthy cluster.
"""

from collections import OrderedDict
from typing import Final

from casty.raft_host.command_results import CommandResult

BYTES_MAX = 512 << 20
SECONDS: Final = 30.0


class UndeliveredResults:
    """Holds each result for `SECONDS`, as far as they fit in `BYTES_MAX`."""

    def __init__(self) -> None:
        self._results: OrderedDict[tuple[bytes, int], tuple[float, CommandResult]] = OrderedDict()
        self._bytes = 0

    def add(self, session: bytes, sequence: int, result: CommandResult, now: float) -> None:
        self.take(session, sequence)
        if self._bytes + len(result[1]) <= BYTES_MAX:
            self._results[session, sequence] = now + SECONDS, result
            self._bytes += len(result[1])

    def take(self, session: bytes, sequence: int) -> CommandResult | None:
        """Remove and return a command's result, if it is held."""
        if not self._results or (session, sequence) not in self._results:
            return None
        _, result = self._results.pop((session, sequence))
        self._bytes -= len(result[1])
        return result

    def expire(self, now: float) -> None:
        while self._results and next(iter(self._results.values()))[0] <= now:
            self.take(*next(iter(self._results)))
