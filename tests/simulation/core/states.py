"""A coarse classification of server states, which `--guided` uses as its coverage signal."""

from typing import TYPE_CHECKING, NamedTuple

from casty.raft.events import Role, Status
from tests.simulation.core.cluster_model import ClusterModel

if TYPE_CHECKING:
    from tests.simulation.core.process import Process


class Situation(NamedTuple):
    """A summary of a server's state between loop iterations, relative to its cluster's latest leader."""

    role: Role
    behind: int
    """How many terms the server is behind the latest leader, capped at 2, or -1 if it is ahead."""
    log: str
    """How its log compares with the leader's: "same", "short", "long", "other", or "none" without a leader."""
    waits: bool
    """Whether the server is holding messages back until a write is durable."""
    snapshot: str
    """The server's snapshot activity: "none", "arriving", "to restore" or "sending"."""


POSSIBLE = 4 * 4 * 5 * 2 * 4
"""The number of combinations of `Situation` fields. Many cannot occur, such as a leader receiving a
snapshot.
"""


def situation(process: Process, status: Status) -> Situation:
    """Classify a server's current state, reading the core's private state where `status` is not enough."""
    state = process.raft._state
    model = process.model
    if state.incoming is not None:
        snapshot = "arriving"
    elif state.restoring is not None:
        snapshot = "to restore"
    else:
        snapshot = "none"
        if state.leadership is not None:
            for progress in state.leadership.progress.values():
                if progress.transfer is not None:
                    snapshot = "sending"
    behind = 0
    log = "none"
    if model is not None and model.chains:
        latest = next(reversed(model.chains))
        behind = max(-1, min(latest - status.term, 2))
        log = _compare_with_leader(process, model, latest)
    return Situation(status.role, behind, log, bool(state.disk.held), snapshot)


def _compare_with_leader(process: Process, model: ClusterModel, term: int) -> str:
    mine = process.chain
    theirs = model.chains[term]
    if mine is theirs:
        return "same"
    if mine.last <= theirs.last:
        if model.leader_link(term, mine.last) != mine.link_at(mine.last):
            return "other"
        return "same" if mine.last == theirs.last else "short"
    there = mine.link_at(theirs.last)
    return "long" if there is None or there == theirs.link_at(theirs.last) else "other"
