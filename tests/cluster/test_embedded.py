"""`casty.embedded`: startup, identity, shutdown and refusals."""

import asyncio
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import casty
import casty.testing
from casty.base import native
from tests.support import logged, until_it_waits


class Counter(casty.ReplicatedActor[int]):
    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int, ctx: casty.ReplicatedContext[int]) -> None:
        self.total += msg
        ctx.reply(self.total)


def setup_counter(system: casty.DistributedActorSystem) -> None:
    system.replicate("counter", Counter)


@pytest.mark.extended
@pytest.mark.real_time
async def test_state_and_node_id_survive_restarts_on_any_port(tmp_path: Path) -> None:
    """[ACTOR-98]"""
    for count, port in enumerate([0, None, 0], 1):
        async with casty.embedded(tmp_path / "new" / "data", setup_counter, port=port) as system:
            assert system.node_id == "n1"
            assert await system.ref("counter/a", Counter).ask(1) == count


async def test_node_without_a_port_does_not_wait_for_an_election_timeout(tmp_path: Path) -> None:
    for _ in range(2):
        async with casty.embedded(tmp_path, setup_counter, election_timeout=3600) as system:
            assert system.is_leader


async def test_existing_directory_keeps_its_node_id(tmp_path: Path) -> None:
    async with casty.embedded(tmp_path, setup_counter, node_id="first"):
        pass
    async with casty.embedded(tmp_path, setup_counter) as system:
        assert system.node_id == "first"


async def test_node_is_ready_on_entry_even_if_new_code_must_check_the_data(tmp_path: Path) -> None:
    """[ACTOR-98]"""

    async def setup_new_version(system: casty.DistributedActorSystem) -> None:
        system.replicate("counter", Counter)
        system.replicate("other", Counter)

    async with casty.embedded(tmp_path, setup_counter) as system:
        assert system.health().is_ready
        for number in range(300):
            await system.ref(f"counter/{number}", Counter).send(1)
    async with casty.embedded(tmp_path, setup_new_version) as system:
        assert system.health().is_ready
        assert await system.ref("counter/299", Counter).ask(1) == 2


@pytest.mark.real_time
async def test_socket_is_bound_only_if_a_port_is_given(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-98]"""
    bound: list[tuple[str, int]] = []
    bind = socket.socket.bind

    def record_bind(sock: socket.socket, address: tuple[str, int]) -> None:
        bound.append(address)
        bind(sock, address)

    monkeypatch.setattr(socket.socket, "bind", record_bind)
    async with casty.embedded(tmp_path, setup_counter):
        assert bound == []
    async with casty.embedded(tmp_path, setup_counter, port=0) as system:
        assert bound == [("127.0.0.1", 0)]
        async with casty.connect([str(system.listen)]) as client:
            assert await client.ref("counter/a", Counter).ask(1) == 1


async def test_error_for_a_second_embedded_node_names_the_alternatives(tmp_path: Path) -> None:
    """[ACTOR-98]"""
    async with casty.embedded(tmp_path, setup_counter, port=0) as system:
        for port, error in [(None, casty.UnusableStorageError), (system.listen.port, OSError)]:
            with pytest.raises(error, match=r"(?s)in use.*one worker.*casty\.connect"):
                async with casty.embedded(tmp_path, setup_counter, port=port):
                    pass
        assert await system.ref("counter/a", Counter).ask(1) == 1


@pytest.mark.extended
@pytest.mark.real_time
async def test_node_waits_for_the_lock_and_port_of_another_process(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-98]"""

    async def count(port: int | None) -> object:
        async with casty.embedded(tmp_path, setup_counter, port=port) as system:
            return await system.ref("counter/a", Counter).ask(1)

    assert await count(None) == 1
    with (tmp_path / "lock").open() as lock, socket.create_server(("127.0.0.1", 0)) as listener:
        native.lock(lock.fileno())
        successor = await until_it_waits(count(listener.getsockname()[1]))
        (warning,) = logged(caplog)
        assert "Waiting up to 15 s" in warning
    assert await successor == 2


def test_node_gives_up_on_the_lock_after_15_seconds(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-98]"""

    async def seconds_until_refused() -> float:
        clock = asyncio.get_running_loop().time
        began = clock()
        with pytest.raises(casty.UnusableStorageError, match=r"in use by another process.*one worker"):
            async with casty.embedded(tmp_path, setup_counter):
                pass
        return clock() - began

    with (tmp_path / "lock").open("w") as lock:
        native.lock(lock.fileno())
        assert casty.testing.run(seconds_until_refused) == pytest.approx(15, abs=0.1)
    assert len(logged(caplog)) == 1


async def test_directory_with_other_members_needs_a_port(tmp_path: Path) -> None:
    """[ACTOR-98]"""
    async with casty.embedded(tmp_path, setup_counter, port=0) as system:
        seeds = [str(system.listen)]
        async with casty.DistributedActorSystem("127.0.0.1", 0, seeds, node_id="n2", join_only=True):
            await system.change_members(add=["n2"])
    with pytest.raises(casty.UnusableStorageError, match=r"other members \(n2\).*pass a port"):
        async with casty.embedded(tmp_path, setup_counter):
            pass


async def test_casty_dev_directory_is_not_mistaken_for_an_empty_one(tmp_path: Path) -> None:
    async with casty.embedded(tmp_path / "n1", setup_counter):
        pass
    with pytest.raises(casty.UnusableStorageError, match=r"pass .*n1 to open"):
        async with casty.embedded(tmp_path, setup_counter):
            pass
    assert not (tmp_path / "lock").exists()


async def test_failed_setup_stops_the_actors_it_spawned(tmp_path: Path) -> None:
    stopped: list[str] = []

    class Pool(casty.Actor[None]):
        async def receive(self, msg: None, ctx: casty.Context[None]) -> None: ...

        async def on_stop(self) -> None:
            stopped.append("pool")

    async def failing_setup(system: casty.DistributedActorSystem) -> None:
        await system.spawn(Pool)
        raise KeyError("API_KEY")

    with pytest.raises(KeyError, match="API_KEY"):
        async with casty.embedded(tmp_path, failing_setup):
            pass
    assert stopped == ["pool"]


def yielding_setup(system: casty.DistributedActorSystem) -> Iterator[None]:
    yield


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"directory": None}, TypeError, "directory"),
        ({"setup": "app:setup"}, TypeError, "setup must be a function"),
        ({"setup": yielding_setup}, TypeError, "must not yield"),
        ({"expected_cluster_size": 3}, TypeError, "use DistributedActorSystem"),
        ({"seeds": ["127.0.0.1:1"]}, ValueError, "seeds must accept connections; pass a port"),
    ],
)
async def test_invalid_arguments_create_no_directory(
    tmp_path: Path, arguments: dict[str, Any], error: type[Exception], message: str
) -> None:
    defaults: dict[str, Any] = {"directory": tmp_path / "data", "setup": setup_counter}
    with pytest.raises(error, match=message):
        async with casty.embedded(**(defaults | arguments)):
            pass
    assert not (tmp_path / "data").exists()
