"""The registry of the kinds of step that a plan can contain."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from conformance.model.plan import Dice
from conformance.model.steps import campaigning, crashing, following, leading
from conformance.model.trial import Trial


class Kind(NamedTuple):
    """What a step does, and the capabilities that it needs."""

    run: Callable[[Trial, Dice], Awaitable[None]]
    needs: tuple[str, ...] = ()
    may_burst: bool = False
    """Whether it may begin while requests are in flight."""


KINDS: Final = {
    kind.run.__name__: kind
    for kind in (
        Kind(following.append, may_burst=True),
        Kind(following.snapshot, ("snapshot",), may_burst=True),
        Kind(following.vote, may_burst=True),
        Kind(following.pre_vote, may_burst=True),
        Kind(following.late, may_burst=True),
        *map(
            Kind,
            (following.replicate, following.flurry, following.rival, following.usurp, following.contradict),
        ),
        *map(Kind, (campaigning.campaign, campaigning.ballot, campaigning.stray_timeout_now)),
        *map(Kind, (campaigning.timeout, campaigning.straw_poll, campaigning.higher_term)),
        *map(Kind, (leading.answer, leading.void_answer, leading.quorum, leading.minority, leading.heartbeat)),
        *map(Kind, (leading.command, leading.read, leading.misdirected, leading.reconnect)),
        *map(Kind, (leading.backlog, leading.check_quorum, following.overthrow, following.challenge)),
        *map(Kind, (following.reconfigure, campaigning.split_vote, leading.recover, leading.endure)),
        *map(Kind, (leading.flood, leading.flood_bytes)),
        Kind(leading.straggle, ("snapshot", "introspect")),
        Kind(leading.interrupt_snapshot, ("snapshot", "introspect")),
        Kind(crashing.cut_snapshot, ("snapshot",)),
        Kind(following.supplant, ("snapshot",)),
        Kind(leading.change, ("members",)),
        Kind(leading.transfer, ("members",)),
        Kind(crashing.compact, ("snapshot", "introspect")),
        *map(Kind, (crashing.restart, crashing.crash, crashing.tear)),
        *map(Kind, (crashing.cut_append, crashing.cut_vote, leading.cut_command)),
    )
}

EVIDENCE: Final = {
    "answer": "answer",
    "ballot": "ballot",
    "campaign": "campaign",
    "check_quorum": "quorum lost",
    "compact": "log compacted",
    "contradict": "committed entry defended",
    "cut_append": "outage",
    "cut_command": "outage",
    "cut_snapshot": "outage",
    "cut_vote": "outage",
    "flood": "flood",
    "flood_bytes": "flood",
    "higher_term": "higher term",
    "interrupt_snapshot": "snapshot interrupted",
    "late": "late request",
    "misdirected": "client refused",
    "reconnect": "peer ",
    "split_vote": "split vote",
    "straggle": "late follower",
    "straw_poll": "pre-votes",
    "stray_timeout_now": "stray",
    "tear": "torn write",
    "timeout": "election timeout",
    "usurp": "second leader refused",
    "void_answer": "void answer",
}
"""These kinds do nothing in some states. Such a step counts as reached only with an event that begins so."""
