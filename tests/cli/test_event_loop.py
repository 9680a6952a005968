"""The event loop of `casty node`, and a cluster on uvloop."""

import asyncio
from pathlib import Path

import pytest

from casty.cli.arguments import parse
from casty.cli.node import event_loop
from casty.cli.node.settings import settings_from
from tests.cluster.actors import Echo
from tests.cluster.harness import Recorder, append, cluster, durable, leader_of, others, until


def loop_with(choice: str) -> str:
    """Run the event loop selected by `choice`, and return the name of its implementation."""
    names: list[str] = []

    async def look() -> None:
        names.append(event_loop.name_of(asyncio.get_running_loop()))

    event_loop.run(look(), choice)
    return names[0]


@pytest.mark.needs("uvloop")
def test_a_node_runs_on_uvloop_unless_it_is_told_otherwise() -> None:
    """LAUNCH-1."""
    assert settings_from(parse(["node"]), {}).event_loop == "auto"
    assert [loop_with(choice) for choice in event_loop.CHOICES] == ["uvloop", "uvloop", "asyncio"]


def test_without_uvloop_a_node_runs_on_asyncio(monkeypatch: pytest.MonkeyPatch) -> None:
    """[LAUNCH-1] Without uvloop, `auto` falls back to asyncio, and asking for uvloop explicitly is an error."""
    monkeypatch.setattr(event_loop, "_uvloop", lambda: None)
    assert loop_with("auto") == "asyncio"
    with pytest.raises(ValueError, match=r"^--event-loop: uvloop is not installed: pip install uvloop$"):
        settings_from(parse(["node", "--event-loop", "uvloop"]), {})


@pytest.mark.extended
@pytest.mark.event_loops
async def test_a_cluster_elects_commits_and_answers_on_each_loop(tmp_path: Path) -> None:
    """[ELECT-1] [COMMIT-1] [MSG-3] The cluster works on each event loop, including after its leader
    shuts down.
    """
    async with cluster(each=durable(tmp_path)) as nodes:
        recorders = [Recorder(node) for node in nodes]
        leader = await append(nodes, "first")
        left = others(nodes, leader)
        await left[0].spawn(Echo, name="echo")
        ref = await left[1].lookup("echo")
        assert await asyncio.gather(*(ref.ask(number) for number in range(200))) == list(range(200))
        await leader.shutdown()
        assert await leader_of(left) in left
        await append(left, "second")
        kept = [each for each, node in zip(recorders, nodes, strict=True) if node is not leader]
        await until(lambda: all(each.commands == ["first", "second"] for each in kept))
