"""Classifies the situation of one server, so that `--guided` can look for new ones."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from casty.raft.events import Role, Status
from tests.simulation.core.cluster_model import ClusterModel

if TYPE_CHECKING:
    from tests.simulation.core.process import Process


class Situation(NamedTuple):
    """A server as it is between two loop iterations, beside the last leader of its cluster."""

    role: Role
    behind: int
    """How many terms its own is behind the latest leader's: 0, 1, 2 for more, and -1 where it is ahead."""
    log: str
    """Beside that leader's: same, short, long, other, or none where there is no leader yet."""
    waits: bool
    """Whether messages wait for its disk."""
    snapshot: str
    """none, arriving, to restore, or sending."""


POSSIBLE = 4 * 4 * 5 * 2 * 4
"""Combinations, of which the rules leave out many: a leader has no snapshot arriving, for instance."""


def situation(process: Process, status: Status) -> Situation:
    """Looks into the core for what its status does not tell."""
    state, model = process.raft._state, process.model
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
    behind, log = 0, "none"
    if model is not None and model.chains:
        latest = next(reversed(model.chains))
        behind = max(-1, min(latest - status.term, 2))
        log = _beside(process, model, latest)
    return Situation(status.role, behind, log, bool(state.disk.gate), snapshot)


def _beside(process: Process, model: ClusterModel, term: int) -> str:
    mine, theirs = process.chain, model.chains[term]
    if mine is theirs:
        return "same"
    if mine.last <= theirs.last:
        if model.leader_link(term, mine.last) != mine.link_at(mine.last):
            return "other"
        return "same" if mine.last == theirs.last else "short"
    there = mine.link_at(theirs.last)
    return "long" if there is None or there == theirs.link_at(theirs.last) else "other"
