"""The state machines of one node: callbacks, names, positions and snapshots."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from casty import StateMachine
from casty.log.machines import StateMachines
from casty.log.requests import with_header
from casty.raft.types import Index, Millis, Term
from casty.replicated.sessions import Limits
from casty.types import LogPosition
from tests.log.saving import restore, saved


class Total(StateMachine[int, int]):
    """A sum, and where it was last changed."""

    def __init__(self, total: int = 0) -> None:
        self.total = total
        self.at: LogPosition | None = None

    def apply(self, command: int, at: LogPosition) -> int:
        self.total, self.at = self.total + command, at
        return self.total

    def snapshot(self) -> bytes:
        return str(self.total).encode()

    def restore(self, data: bytes) -> None:
        self.total = int(data)


async def test_one_snapshot_holds_all_machines_the_time_and_the_sessions() -> None:
    """REQUEST-5."""
    one, two = StateMachines(), StateMachines()
    for machines, totals in ((one, (3, 4)), (two, (0, 0))):
        machines.set_apply_callback(lambda command: None)
        machines.set_snapshot_callbacks(lambda: b"callbacks", lambda data: restored.append(data))
        for name, total in zip(("b", "a"), totals, strict=True):
            machines.add(name, Total(total))
    restored: list[bytes] = []
    for name in ("", "a", "b"):
        one.apply(name, 0, one.position(Index(1), Term(1), Millis(5000)))
    one.sessions.open(7, Millis(5000), Limits())
    data = await saved(one)
    await restore(two, data)
    assert (restored, two.time, len(two.sessions)) == ([b"callbacks"], 5000, 1)
    assert [two.apply(name, 0, two.position(Index(2), Term(1), Millis(0))) for name in "ab"] == [4, 3]
    assert await saved(two) == data


class Wrong(Total):
    """Its `restore` takes no data."""

    restore: Any = lambda self: None


def test_a_function_that_cannot_be_called_is_refused_at_once() -> None:
    """[ACTOR-36] Otherwise each command would fail, and a snapshot would end Raft on a node that needs it."""
    machines, right = StateMachines(), Total()
    wrong: Any
    for wrong in lambda: None, lambda command, at, more: None, lambda *, command: None:
        with pytest.raises(TypeError, match=r"cannot be called with \(command"):
            machines.set_apply_callback(wrong)
    for wrong in (right.restore, right.restore), (right.snapshot, right.snapshot):
        with pytest.raises(TypeError, match=r"cannot be called with \((data)?\)"):
            machines.set_snapshot_callbacks(*wrong)
    with pytest.raises(TypeError, match=r"Wrong.* cannot be called with \(data\)"):
        machines.add("a", Wrong())
    machines.set_apply_callback(lambda command, at=None: None)
    machines.set_snapshot_callbacks(right.snapshot, right.restore)
    machines.add("a", right)


@pytest.mark.parametrize("state", [b"", b"plain", b"\xc1", b"\xc1\0\0\0\x01\x90"])
@pytest.mark.parametrize("time", [0, 1])
async def test_a_state_may_be_any_bytes(state: bytes, time: int) -> None:
    """REQUEST-5: alone it is the whole snapshot, unless it could be taken for a header."""
    machines, restored = StateMachines(), list[bytes]()
    machines.set_apply_callback(lambda command: None)
    machines.set_snapshot_callbacks(lambda: state, restored.append)
    machines.position(Index(1), Term(1), Millis(time))
    data = await saved(machines)
    assert (data == state) == (time == 0 and state[:1] != b"\xc1")
    await restore(machines, data)
    assert (restored, machines.time) == ([state], time)


def test_the_time_of_the_log_never_decreases() -> None:
    """REQUEST-3: whatever the clocks of the leaders show."""
    machines = StateMachines()
    times = [machines.position(Index(1), Term(1), Millis(time)).time for time in (2000, 1000, 0, 2500)]
    assert times == [2.0, 2.0, 2.0, 2.5]


@pytest.mark.parametrize(
    ("callback", "gets_position"),
    [
        (lambda command: (command,), False),
        (lambda command, at: (command, at), True),
        (lambda command, option=1: (command,), False),
        (lambda *commands: commands, False),
        (lambda command, *, option=1: (command,), False),
    ],
)
def test_a_callback_gets_the_position_if_it_has_a_second_parameter(
    callback: Callable[..., Any], gets_position: bool
) -> None:
    """Only one without a default: others belong to the application."""
    machines = StateMachines()
    machines.set_apply_callback(callback)
    at = machines.position(Index(9), Term(2), Millis(1500))
    assert machines.apply("", "x", at) == (("x", LogPosition(9, 2, 1.5)) if gets_position else ("x",))


async def test_a_machine_without_snapshots_makes_none_possible() -> None:
    """A snapshot without its state would lose it."""
    machines = StateMachines()
    saves = [machines.saves]
    machines.add("total", Total())
    saves.append(machines.saves)
    machines.set_apply_callback(lambda command: None)
    saves.append(machines.saves)
    machines.set_snapshot_callbacks(bytes, lambda data: None)
    assert [*saves, machines.saves] == [False, True, False, True]


@pytest.mark.parametrize(
    "header", [[], [0, None], [0, None, [["", 3]]], [0, None, [["", -1]]], ["x", None, []]]
)
async def test_another_header_of_a_snapshot_is_an_error(header: list[object]) -> None:
    """REQUEST-5."""
    data = with_header(header, b"12")
    with pytest.raises(ValueError, match="header of the snapshot is invalid"):
        await restore(StateMachines(), data)
