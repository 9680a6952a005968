"""Public methods raise clear errors before startup, after shutdown and on the wrong event loop."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from casty import (
    ActorNotFoundError,
    ActorStoppedError,
    ActorSystem,
    DistributedActorSystem,
    HandshakeError,
    NodeUnreachableError,
    StorageError,
    SystemStoppedError,
)
from tests.cluster.actors import Echo
from tests.cluster.harness import BOUND, client, cluster, node, pair, until, within
from tests.network.inside import node_of
from tests.raft_host.inside import raft_host_of

type Call = Callable[[DistributedActorSystem], Awaitable[Any]]


async def _set_apply(system: DistributedActorSystem) -> None:
    system.set_apply_callback(print)


async def _set_snapshot(system: DistributedActorSystem) -> None:
    system.set_snapshot_callbacks(bytes, print)


RAFT: dict[str, Call] = {
    "append_command": lambda system: system.append_command("x"),
    "wait_ready": lambda system: system.wait_ready(),
    "create_snapshot": lambda system: system.create_snapshot(),
}
"""The calls that require a running node."""

SETTERS: dict[str, Call] = {"set_apply_callback": _set_apply, "set_snapshot_callbacks": _set_snapshot}
"""The calls that are also allowed before the node starts."""

ACTORS: dict[str, Call] = {
    "spawn": lambda system: system.spawn(Echo),
    "lookup": lambda system: system.lookup("nobody", timeout=0.01),
    "stop": lambda system: system.stop(system.ref("here", node="n1")),
    "ask": lambda system: system.ref("here", node="n1").ask("x"),
    "ask elsewhere": lambda system: system.ref("there", node="other").ask("x"),
    "send elsewhere": lambda system: system.ref("there", node="other").send("x"),
    "shutdown": lambda system: system.shutdown(),
}


# ------------------------------------------------------------------------------------------- before the start


@pytest.mark.parametrize("call", RAFT)
async def test_raft_calls_raise_before_the_node_starts(call: str) -> None:
    """[ACTOR-35]: Raft calls on an unstarted node raise instead of returning False, which a caller might
    retry forever.
    """
    system = node(size=1, node_id="n1")
    with pytest.raises(RuntimeError, match=rf"{call}\(\) needs a started node"):
        await RAFT[call](system)


async def test_before_the_start_actors_can_be_spawned_asked_and_found_and_callbacks_set() -> None:
    """[ACTOR-35]: Local actors work before the node starts, but other nodes cannot be reached."""
    system = node(size=1, node_id="n1")
    for setter in SETTERS.values():
        await setter(system)
    here = await system.spawn(Echo, name="here")
    assert (str(here), here.node_id) == ("here on node n1", "n1")
    assert await system.ref("here", node="n1").ask("hi") == "hi"
    assert await system.lookup("here") is here
    with pytest.raises(ActorNotFoundError, match="has not started"):
        await system.lookup("there", timeout=None)
    with pytest.raises(NodeUnreachableError, match="other is not connected"):
        await system.ref("there", node="other").ask("hi")
    await system.ref("there", node="other").send("hi")
    assert system.dead_letter_count == 1
    assert (system.is_leader, system.leader_id, system.commit_index, system.last_applied) == (False, None, 0, 0)
    assert dict(system.peers) == {}
    await system.shutdown()


@pytest.mark.parametrize("call", RAFT)
async def test_calls_during_the_start_wait_or_return_false(call: str, tmp_path: Path) -> None:
    """[ACTOR-35]: Calls do not raise while the node is still reading its data directory."""
    system = node(size=1, node_id="n1", persistence_dir=tmp_path / "d")
    system.set_apply_callback(print)
    system.set_snapshot_callbacks(lambda: b"", print)
    serving = asyncio.create_task(system.serve())
    await asyncio.sleep(0)
    assert raft_host_of(system).raft is None
    done = await within(RAFT[call](system))
    assert done is (None if call == "wait_ready" else False)
    with pytest.raises(ActorNotFoundError):
        await system.lookup("nobody", timeout=0.01)
    await system.shutdown()
    with contextlib.suppress(SystemStoppedError):  # startup may not have finished
        await within(serving)


# --------------------------------------------------------------------------------------------- after the end


@pytest.mark.parametrize("was_started", [True, False])
@pytest.mark.parametrize("call", [*RAFT, *SETTERS])
async def test_every_raft_call_raises_after_shutdown(call: str, was_started: bool) -> None:
    """[ACTOR-35]: The calls raise SystemStoppedError even if the node was never started."""
    system = node(size=1, node_id="n1")
    if was_started:
        async with system:
            await system.wait_ready(BOUND)
    else:
        await system.shutdown()
    with pytest.raises(SystemStoppedError, match=rf"{call}\(\) was called on a node that has shut down"):
        await (RAFT | SETTERS)[call](system)
    assert (system.is_leader, system.leader_id, system.commit_index) == (False, None, 0)


async def test_actors_are_gone_after_shutdown() -> None:
    """[ACTOR-26], [ACTOR-35]."""
    system = node(size=1, node_id="n1")
    async with system:
        here = await system.spawn(Echo, name="here")
    with pytest.raises(SystemStoppedError):
        await system.spawn(Echo)
    with pytest.raises(SystemStoppedError, match=r"has shut down.*no node was asked"):
        await system.lookup("here")
    with pytest.raises(ActorStoppedError):
        await here.ask("x")
    with pytest.raises(ActorNotFoundError):
        await system.ref("here", node="n1").ask("x")
    with pytest.raises(SystemStoppedError, match="has shut down"):
        await system.ref("there", node="other").ask("x")
    await here.send("x")
    await system.ref("there", node="other").send("x")
    assert system.dead_letter_count == 2
    await system.stop(here)
    await asyncio.gather(system.shutdown(), system.shutdown())
    for start in (system.serve, system.__aenter__):
        with pytest.raises(RuntimeError, match="create a new"):
            await start()


async def test_raft_works_until_all_actors_have_stopped() -> None:
    """[ACTOR-26]: An actor can still append a command from `on_stop` during shutdown."""
    outcomes: list[object] = []

    class Last(Echo):
        async def on_stop(self) -> None:
            outcomes.append(await system.append_command("last"))

    system = node(size=1, node_id="n1")
    async with system:
        await system.wait_ready(BOUND)
        await system.spawn(Last)
    assert outcomes == [True]


@pytest.mark.parametrize("call", [*RAFT, *SETTERS])
async def test_after_a_disk_error_every_call_raises_it(call: str) -> None:
    """PERSIST-4, [ACTOR-35]."""
    with pytest.raises(StorageError, match="on fire"):  # noqa: PT012 (the block is what raises)
        async with node(size=1, node_id="n1") as system:
            await system.wait_ready(BOUND)
            node_of(system).failure.set_error(StorageError("on fire"))
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(BOUND)
            with pytest.raises(StorageError, match="on fire"):
                await (RAFT | SETTERS)[call](system)
            assert (system.is_leader, system.leader_id) == (False, None)


# ------------------------------------------------------------------------------------- another loop or thread


def in_a_thread(call: Callable[[], object]) -> BaseException | None:
    """Run `call` in another thread, and return the exception that it raised, or None."""
    raised: list[BaseException] = []

    def run() -> None:
        try:
            call()
        except BaseException as error:  # the test looks at it
            raised.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join(BOUND)
    assert not thread.is_alive(), "the call hangs"
    return raised[0] if raised else None


async def _awaited(call: Call, system: DistributedActorSystem) -> None:
    await call(system)


@pytest.mark.parametrize("call", [*RAFT, *SETTERS, *ACTORS])
@pytest.mark.real_time
async def test_calls_from_another_loop_raise(call: str) -> None:
    """[ACTOR-34]: A call to a node from another event loop raises RuntimeError immediately, and the node
    keeps working.
    """
    async with node(size=1, node_id="n1") as system:
        await system.wait_ready(BOUND)
        here = await system.spawn(Echo, name="here")
        before = system.commit_index
        every = RAFT | SETTERS | ACTORS
        error = in_a_thread(lambda: asyncio.run(_awaited(every[call], system)))
        if call == "stop":
            assert isinstance(error, (RuntimeError, ValueError))
        else:
            assert isinstance(error, RuntimeError)
            assert "outside the event loop" in str(error)
        assert await here.ask("hi") == "hi"
        assert await system.append_command("x") is True
        assert system.commit_index == before + 1
        assert system.dead_letter_count == 0


@pytest.mark.real_time
async def test_a_setter_in_a_thread_without_a_loop_is_refused() -> None:
    """[ACTOR-34]: Setting a callback from another thread is refused, because it wakes one of the
    node's tasks.
    """
    async with node(size=1, node_id="n1") as system:
        for setter in (
            lambda: system.set_apply_callback(print),
            lambda: system.set_snapshot_callbacks(bytes, print),
        ):
            assert isinstance(in_a_thread(setter), RuntimeError)
        assert in_a_thread(lambda: (system.is_leader, system.leader_id, system.peers)) is None
        system.set_apply_callback(print)


@pytest.mark.real_time
async def test_a_start_in_the_wrong_loop_changes_nothing() -> None:
    """[ACTOR-34]: Starting a node in the wrong event loop fails, and it can still be started in its own
    loop afterwards.
    """
    system = node(size=1, node_id="n1")
    await system.spawn(Echo, name="here")
    error = in_a_thread(lambda: asyncio.run(system.serve()))
    assert isinstance(error, RuntimeError)
    assert not node_of(system).is_started
    async with system:
        await system.wait_ready(BOUND)


@pytest.mark.real_time
async def test_local_system_refuses_calls_from_another_event_loop() -> None:
    """[ACTOR-34]: A local actor system refuses calls from another event loop, including sends to an idle
    actor.
    """
    async with ActorSystem() as system:
        here = await system.spawn(Echo, name="here")
        calls: list[Callable[[], Coroutine[Any, Any, object]]] = [
            lambda: here.ask("x"),
            lambda: here.send("x"),
            lambda: system.lookup("here"),
            lambda: system.spawn(Echo),
            lambda: system.stop(here),
            lambda: system.shutdown(),
        ]
        for call in calls:
            error = in_a_thread(lambda call=call: asyncio.run(call()))  # type: ignore[misc]
            assert isinstance(error, RuntimeError)
        assert await here.ask("hi") == "hi"


# ------------------------------------------------------------------------------------ loops of retries


async def test_loops_of_retries_let_other_tasks_run(tmp_path: Path) -> None:
    """[ACTOR-4]: A failing call yields to the event loop, so that a retry loop cannot keep the node from
    starting.
    """
    system = node(size=1, node_id="n1", persistence_dir=tmp_path / "d")

    failed = set[Call]()

    async def until_it_works(call: Call) -> object:
        while True:
            try:
                done = await call(system)
            except (RuntimeError, ActorNotFoundError, SystemStoppedError):
                failed.add(call)
                continue
            if done is not False:
                return done

    trying = [
        asyncio.create_task(until_it_works(call))
        for call in (RAFT["append_command"], RAFT["wait_ready"], lambda system: system.lookup("late"))
    ]
    await until(lambda: len(failed) == len(trying))
    async with system:
        await system.spawn(Echo, name="late")
        outcomes: list[Any] = await within(asyncio.gather(*trying))
        assert outcomes[0] is True
        assert outcomes[2].name == "late"


async def test_loops_of_failing_asks_let_other_tasks_run() -> None:
    """[ACTOR-4]: An ask yields to the event loop even if its node is not connected or its actor has stopped."""
    async with pair() as (a, b):
        here = await a.spawn(Echo, name="here")
        await a.stop(here)
        iterations = 0

        def count() -> None:
            nonlocal iterations
            iterations += 1

        loop = asyncio.get_running_loop()
        for ref in (here, b.ref("x", node="nowhere"), b.ref("here", node="a")):
            for _ in range(10):
                loop.call_soon(count)
                before = iterations
                with pytest.raises((ActorStoppedError, NodeUnreachableError, ActorNotFoundError)):
                    await ref.ask("x")
                assert iterations > before


async def test_loops_of_refused_waits_let_other_tasks_run() -> None:
    """[ACTOR-4], HELLO-4."""
    async with node(node_id="seed", size=5) as seed, node(seed, node_id="n") as refused:
        with pytest.raises(HandshakeError):
            await within(refused.wait_ready())
        iterated = asyncio.Event()
        asyncio.get_running_loop().call_soon(iterated.set)
        with pytest.raises(HandshakeError):
            await refused.wait_ready()
        assert iterated.is_set()


# ------------------------------------------------------------------------------------- callbacks are set once


class Two:
    """An object whose methods serve as callbacks. Each access creates a new bound method, equal to the
    last.
    """

    def apply(self, command: object) -> None: ...
    def other(self, command: object) -> None: ...
    def create(self) -> bytes:
        return b""

    def restore(self, data: bytes) -> None: ...


@pytest.mark.parametrize("when", ["before the start", "after it"])
async def test_a_second_callback_is_refused_and_the_first_stays(when: str) -> None:
    """[ACTOR-36]: A different callback is refused, but setting the same one again is allowed."""
    two = Two()
    system = node(size=1, node_id="n1")
    async with contextlib.AsyncExitStack() as stack:
        if when == "after it":
            await stack.enter_async_context(system)
        for _ in range(2):
            system.set_apply_callback(two.apply)
            system.set_snapshot_callbacks(two.create, two.restore)
        with pytest.raises(RuntimeError, match=r"set_apply_callback\(\) was already called with .*Two.apply"):
            system.set_apply_callback(two.other)
        with pytest.raises(RuntimeError, match=r"set_apply_callback\(\) was already called"):
            system.set_apply_callback(Two().apply)
        with pytest.raises(RuntimeError, match=r"set_snapshot_callbacks\(\) was already called"):
            system.set_snapshot_callbacks(two.create, two.other)
        system.set_apply_callback(two.apply)
        system.set_snapshot_callbacks(two.create, two.restore)
    await system.shutdown()


@pytest.mark.parametrize("wrong", [None, 1, "apply", b""])
async def test_non_callable_callbacks_are_refused(wrong: Any) -> None:
    """[ACTOR-36]: Setting a callback to a non-callable object fails, even for None, so a callback cannot
    be removed.
    """
    system = node(size=1)
    with pytest.raises(TypeError, match="must be a function or another callable"):
        system.set_apply_callback(wrong)
    for given in ((wrong, print), (bytes, wrong)):
        with pytest.raises(TypeError, match="must be a function or another callable"):
            system.set_snapshot_callbacks(*given)
    assert not raft_host_of(system).applier.is_active
    system.set_apply_callback(print)
    with pytest.raises(TypeError):
        system.set_apply_callback(wrong)
    if wrong is not None:
        with pytest.raises(TypeError, match="on_dead_letter"):
            ActorSystem(on_dead_letter=wrong)


async def test_a_node_without_raft_may_set_callbacks() -> None:
    """[ACTOR-36]: A non-member node accepts callbacks, but calls that require a member raise."""
    async with cluster(1) as (alone,), client(alone, node_id="c", size=1) as outside:
        outside.set_apply_callback(print)
        outside.set_snapshot_callbacks(bytes, print)
        assert await outside.append_command("x") is False
        for call in (RAFT["wait_ready"], RAFT["create_snapshot"]):
            with pytest.raises(RuntimeError, match="requires a cluster member"):
                await call(outside)
        await until(lambda: outside.peers)
