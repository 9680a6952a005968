"""The warning for attributes that take long to save."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

import pytest

from casty import Client
from casty.testing import Cluster
from tests.replicated.inside import host_of
from tests.replicated.scripts import Context, Scripted, do

_delays: list[Callable[[], None]] = []


@dataclass
class Costly:
    """A value whose next encoding runs a delay from `_delays`."""

    padding: bytes

    def __getattribute__(self, name: str) -> object:
        if name == "padding" and _delays:
            _delays.pop()()
        return object.__getattribute__(self, name)


@dataclass
class Visitor:
    client: Client
    work: Callable[[float], None]
    """A function that consumes virtual CPU time on the leader."""
    caplog: pytest.LogCaptureFixture

    async def visit(self, size: int, saves: Iterable[float], receive: float = 0) -> list[str]:
        """Change an actor of `size` bytes once per duration in `saves`, and return all warnings so far."""

        def change(seconds: float, actor: Scripted, ctx: Context) -> None:
            self.work(receive)
            actor.value = Costly(bytes(size))
            _delays.append(partial(self.work, seconds))

        for seconds in saves:
            await self.client.ref(f"it/{size}").ask(do(partial(change, seconds)))
            assert not _delays
        return [message for message in self.caplog.messages if "use a Table" in message]


@pytest.fixture
async def visitor(cluster: Cluster, client: Client, caplog: pytest.LogCaptureFixture) -> Visitor:
    leader = cluster.computers.programs[host_of(cluster, await cluster.leader())].process.loop
    return Visitor(client, leader.work, caplog)


@pytest.mark.extended
async def test_a_slow_state_is_reported_once(visitor: Visitor) -> None:
    """[ACTOR-43] The warning appears even if messages to smaller actors of the same class come in between."""
    await visitor.visit(5000, [0])
    for _ in range(10):
        assert await visitor.visit(1100, [0]) == []
        warnings = await visitor.visit(5000, [0.003])
    assert "3.0 ms to save an actor of Scripted, whose attribute 'value' has 5" in warnings[0]
    assert await visitor.visit(5000, 20 * [0.003]) == warnings


@pytest.mark.extended
async def test_no_slow_state_warning_for_size_pauses_or_slow_receive(visitor: Visitor) -> None:
    """[ACTOR-43]."""
    assert await visitor.visit(100_000, 3 * [0.0009, *9 * [0.05]]) == []
    assert await visitor.visit(2000, 20 * [0], receive=0.01) == []
