"""`WriteHold`, which suspends a leader's writes while it checks that it can read the stored data (CHECK-2)."""

from typing import NamedTuple


class WriteHold(NamedTuple):
    """A temporary ban on the leader's writes, which covers transactions, timers and background work."""

    refusal: str = ""
    """The message with which writes are refused. If it is empty, they wait for the hold to end."""
