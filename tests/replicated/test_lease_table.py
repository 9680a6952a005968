"""`LeaseTable` alone, and its bytes as the specification gives them."""

from __future__ import annotations

from typing import Any

import pytest

from casty.log.machines import StateMachines
from casty.raft.types import Index, Millis, Term
from casty.replicated.lease_table import Grant, LeaseTable
from casty.replicated.sessions import Response, Status
from casty.values.packing import pack, unpack
from tests.log.saving import restore, saved


def applied(table: LeaseTable, *commands: list[object]) -> list[Any]:
    """The results of commands whose first has the index 1."""
    return [table.apply(command, index) for index, command in enumerate(commands, 1)]


def test_a_lease_is_taken_renewed_and_released() -> None:
    """LEASE-1: each command answers with its index if it had an effect, else with 0."""
    table, changes = LeaseTable(), list[str]()
    table.on_change = changes.append
    results = applied(
        table,
        ["take", "a", 0, "n1", b"s", b"b", 5000],
        ["take", "a", 0, "n2", b"s", b"b", 5000],  # it is held
        ["renew", "a", 1],
        ["take", "a", 1, "n2", b"s", b"b", 5000],  # it was renewed since
        ["renew", "a", 3],  # a token, no revision
        ["take", "a", 3, "n2", b"s", b"b", 700],
        ["renew", "a", 1],  # the former holder
        ["release", "a", 1],
        ["take", "b", 0, "n1", b"s", b"b", 100],
    )
    assert results == [1, 0, 3, 0, 0, 6, 0, 0, 9]
    assert table.grants == {"a": Grant("n2", b"s", b"b", 6, 6, 700), "b": Grant("n1", b"s", b"b", 9, 9, 100)}
    assert changes == ["a", "a", "a", "b"]
    assert table.apply(["release", "a", 6], 10) == 10
    assert table.apply(["take", "a", 0, "n1", b"s", b"b", 1], 11) == 11


@pytest.mark.parametrize(
    "command",
    [
        None,
        [],
        ["take"],
        ["take", "a", -1, "n1", b"s", b"b", 5],
        ["take", "a", 0, "n1", b"s", b"b", 1 << 70],
        ["renew", 1, 1],
        ["x", "a", 1],
    ],
    ids=repr,
)
def test_a_malformed_command_has_no_effect(command: object) -> None:
    """LEASE-1: any node may send one, and every member must go on."""
    table = LeaseTable()
    response = table.apply(command, 1)
    assert isinstance(response, Response)
    assert response.status is Status.FAILED
    assert table.grants == {}


async def test_the_bytes_of_a_snapshot() -> None:
    """LEASE-2, REQUEST-5: without the code that writes them. Without a lease there is no state."""
    machines, restored = StateMachines(), StateMachines()
    machines.set_apply_callback(lambda command: None)
    machines.set_snapshot_callbacks(lambda: b"mine", lambda data: None)
    restored.set_snapshot_callbacks(lambda: b"", lambda data: None)
    assert await saved(machines) == b"mine"
    at = machines.position(Index(7), Term(1), Millis(0))
    assert machines.apply("$leases", ["take", "a", 0, "n1", b"s", b"b", 5000], at) == 7
    data = await saved(machines)
    state = pack([["a", "n1", b"s", b"b", 7, 7, 5000]])
    assert data.endswith(b"mine" + state)
    assert unpack(data[5 : -len(state) - 4]) == [0, None, [["", 4], ["$leases", len(state)]]]
    await restore(restored, data)
    assert restored.leases.grants == {"a": Grant("n1", b"s", b"b", 7, 7, 5000)}
    changes = list[str]()
    restored.leases.on_change = changes.append
    await restore(restored, b"mine")  # of a later time, when no lease was held
    assert (restored.leases.grants, changes) == ({}, ["a"])


@pytest.mark.parametrize(
    "state", [1, ["a"], [["a", "n1", b"", b"", 1, 1]], [["a", "n1", b"", b"", "x", 1, 1]]], ids=repr
)
def test_an_invalid_state_is_refused(state: object) -> None:
    """LEASE-2."""
    with pytest.raises(ValueError, match=r"the state of \$leases is"):
        LeaseTable().restore(pack(state))
