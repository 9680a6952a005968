"""The means by which the compatibility check keeps a leader from writing (spec CHECK-2). Pure."""

from __future__ import annotations

from typing import NamedTuple


class WriteHold(NamedTuple):
    """A temporary ban on the leader's writes, which covers transactions, timers and background work."""

    refusal: str = ""
    """The message with which writes are refused. If it is empty, they wait for the hold to end."""
