"""Activates a newer store format on the leader, at an operator's request (spec FORMAT-2)."""

from __future__ import annotations

from collections.abc import Iterator

from casty.log.host import RaftHost
from casty.replicated.leader.admission import Priority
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
    obstacles = ", ".join(_obstacles(host, number))
    if obstacles:
        return f"{obstacles}; every member must be running a release that supports it"
    writes = Writes()
    writes.keys[store_formats.KEY] = store_formats.encode(number)
    pipeline.commit(writes, Priority.EXEMPT)
    return None


def _obstacles(host: RaftHost, number: int) -> Iterator[str]:
    """Describe each member that is not known to support a format."""
    configuration = host.cluster.configuration
    assert configuration is not None, "this node leads"
    for server in sorted(configuration.servers):
        schema = host.schemas.schema_of(server)
        if server == host.node.server:
            schema = host.schemas.here
        elif server not in host.health.connected:  # it may have been rolled back since it last advertised
            yield f"{server.node_id} is not connected"
            continue
        if schema is None or store_formats.machine_name(number) not in schema.machines:
            yield f"{server.node_id} does not support it"
