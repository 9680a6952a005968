"""Activates a newer store format on the leader, at an operator's request (spec FORMAT-2)."""

from __future__ import annotations

from casty.log.host import RaftHost
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.format_choice import blocking_members
from casty.replicated.leader.pipeline import Pipeline
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import Writes
from casty.wire import store_formats


def activate(host: RaftHost, pipeline: Pipeline, number: int, pending: PendingState) -> str | None:
    """Record `number` as the active format, or return the reason not to. Runs through `Pipeline.change`."""
    active = store_formats.active_in(pending.data)
    if number == active:
        return None
    if number < active:
        return f"format {active} is already active; to go back, restore a backup from before its activation"
    reasons = ", ".join(map(str, blocking_members(host, number)))
    if reasons:
        return f"{reasons}; every member must be running a release that supports it"
    writes = Writes()
    writes.keys[store_formats.KEY] = store_formats.encode(number)
    pipeline.commit(writes, Priority.EXEMPT)
    pipeline.announce_format()
    return None
