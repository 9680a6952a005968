"""Saves and restores the state machines of one node without a store."""

from __future__ import annotations

from casty.log.machines import StateMachines
from casty.log.snapshot_data import read_contents


async def saved(machines: StateMachines) -> bytes:
    """The data of a snapshot."""
    return (await machines.snapshot()).whole()


async def restore(machines: StateMachines, data: bytes) -> None:
    """Restores that data."""

    def read(offset: int, size: int) -> bytes:
        return data[offset : offset + size]

    contents = read_contents(read, len(data))
    assert all(machines.restores(name) for name in contents.states)
    await machines.restore(read, contents)
