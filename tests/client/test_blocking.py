"""The blocking client, with real threads and processes."""

import asyncio
import contextlib
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile
from typing import Any

import pytest

import casty
from casty.client.thread import ClientThread
from casty.types import BlockingClient
from tests.client.actors import Add, Counter, Do, Get, request_id
from tests.client.member import members
from tests.cluster.harness import until
from tests.processes.nodes import BOUND
from tests.support import ROOT

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def seed() -> Iterator[str]:
    with members(1) as started:
        yield started["n1"].address


@pytest.fixture
def client(seed: str) -> Iterator[BlockingClient]:
    with casty.connect_blocking(iter([seed]), context=[request_id]) as client:
        client.wait_ready(BOUND)
        yield client


def run_program(name: str, seed: str) -> None:
    """Run a function of `programs.py` in a subprocess, and assert that it succeeds with nothing on stderr."""
    warnings = ("-Wdefault", "-Wignore:This process:DeprecationWarning")  # of `fork` with threads
    command = [sys.executable, *warnings, "-m", "tests.client.programs", name, seed, name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=8 * BOUND, check=False, cwd=ROOT)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.extended
def test_blocking_client_has_the_same_methods_as_the_async_client(client: BlockingClient) -> None:
    """[ACTOR-68] Results and errors match too. Only the async client has workers and dead letters."""
    assert {name for name in dir(casty.Client) if not name.startswith("_")} - set(dir(client)) == {
        "worker",
        "dead_letter_count",
    }
    ref = client.ref("counter/calls", Counter)
    assert [ref.ask(Add(), idempotency_key="once") for _ in range(2)] == [1, 1]
    changes = takewhile(lambda item: not isinstance(item, casty.UpToDate), client.changes("counter", Get()))
    assert casty.Changed("calls", 1, "") in changes
    answers = ref.observe(Get())
    assert next(answers) == 1
    ref.send(Add())
    assert next(answers) == 2
    assert list(client.keys("counter", prefix="cal")) == ["calls"]
    assert client.blocking(ref.ask(Do("echo", ref.actor_ref))).ask(Add()) == 3
    assert next(client.blocking(ref.ask(Do("ref"))).observe(Get())) == 3
    for call in (ref.ask, ref.send):
        with pytest.raises(casty.ActorFailedError):
            call(Do("fail"))
    with client.lease("calls") as lease, pytest.raises(TimeoutError, match="holds it"):
        client.lease("calls", timeout=0.5).__enter__()
    with pytest.raises(KeyError), client.lease("calls", timeout=BOUND) as second:
        raise KeyError
    assert (second.token > lease.token, client.leader_id) == (True, "n1")


@pytest.mark.extended
def test_threads_share_a_new_client(seed: str) -> None:
    """[ACTOR-68] Each thread has its own context variables, and a lease excludes the other threads."""
    inside: list[int] = []
    start = threading.Barrier(16)

    def work(number: int) -> list[int]:
        request_id.set(str(number))
        start.wait()
        assert ref.ask(Do("context"), timeout=BOUND) == str(number)
        with client.lease("threads", duration=BOUND):
            inside.append(number)
            ref.ask(Get(), timeout=BOUND)
            assert inside.pop() == number and not inside
        return [ref.ask(Add(), timeout=BOUND) for _ in range(20)]

    with casty.connect_blocking([seed], context=[request_id]) as client, ThreadPoolExecutor(16) as pool:
        ref = client.ref("counter/threads", Counter)
        numbers = [number for each in pool.map(work, range(16)) for number in each]
    assert sorted(numbers) == list(range(1, 321))
    assert "casty-client" not in [thread.name for thread in threading.enumerate()]


async def test_blocking_client_works_inside_a_running_event_loop(client: BlockingClient) -> None:
    """[ACTOR-68] Notebooks call the blocking client from a thread that is running an event loop."""
    loop = asyncio.get_running_loop()
    with client.lease("notebook"):
        assert client.ref("counter/notebook", Counter).ask(Add()) == 1
    assert list(client.keys("counter", prefix="notebook")) == ["notebook"]
    assert asyncio.get_event_loop() is loop


def test_keys_cross_threads_a_page_at_a_time(client: BlockingClient, monkeypatch: pytest.MonkeyPatch) -> None:
    keys = [f"paged-{number:02}" for number in range(20)]
    for key in keys:
        client.ref(f"counter/{key}", Counter).ask(Add(), timeout=BOUND)
    posted = []
    post = ClientThread.post
    monkeypatch.setattr(ClientThread, "post", lambda *arguments: posted.append(post(*arguments)))
    assert list(client.keys("counter", prefix="paged-", timeout=BOUND)) == keys
    assert len(posted) == 2  # the page, and the end


def test_one_client_serves_several_event_loops(client: BlockingClient) -> None:
    """[ACTOR-68] Each call propagates its task's context, and cancelling one leaves the client usable."""
    ref = client.ref("counter/loops", Counter)

    async def view(number: int) -> None:
        request_id.set(str(number))
        assert await ref.ask_async(Do("context"), timeout=BOUND) == str(number)
        totals = ref.observe_async(Get())
        assert await anext(totals) == number
        assert await ref.ask_async(Add(), timeout=BOUND) == await anext(totals) == number + 1
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(totals), 0.01)

    for number in range(2):
        asyncio.run(view(number))
    client.close()
    with pytest.raises(casty.SystemStoppedError):
        asyncio.run(ref.ask_async(Add()))


def test_observing_times_out_if_nothing_changes(
    client: BlockingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-68] An observer's timeout limits the wait for each new result."""
    monkeypatch.setattr("casty.client.thread.GRACE_SECONDS", BOUND)  # a busy machine may starve the thread
    ref = client.ref("counter/unchanged", Counter)

    async def observe_async() -> list[int]:
        return [total async for total in ref.observe_async(Get(), timeout=0.02)]

    with pytest.raises(casty.WaitTimeoutError, match="counter/unchanged"):
        list(ref.observe(Get(), timeout=0.02))
    with pytest.raises(casty.WaitTimeoutError, match="counter/unchanged"):
        asyncio.run(observe_async())


def test_advice_on_a_large_message_applies_to_a_client(client: BlockingClient) -> None:
    with pytest.raises(casty.MessageTooLargeError, match="cannot be raised, so split the data"):
        client.ref("counter/large", Counter).ask(Do("echo", bytes(16 << 20)), timeout=BOUND)


@pytest.mark.extended
def test_an_interceptor_cannot_wait_for_its_own_client(seed: str) -> None:
    def interceptor(*_: object) -> Any:
        hooked.wait_ready()

    hooked = casty.connect_blocking([seed], interceptor=interceptor)
    with hooked, pytest.raises(RuntimeError, match="must not call"):
        hooked.ref("counter/hook", Counter).send(Add())


@pytest.mark.extended
def test_blocking_calls_time_out_when_the_client_thread_hangs(seed: str) -> None:
    """[ACTOR-68] A call that has not started when it times out never runs."""
    goes_on = threading.Event()

    def interceptor(*_: object) -> Any:
        goes_on.wait(BOUND)
        return contextlib.nullcontext()

    with casty.connect_blocking([seed], interceptor=interceptor) as client:
        ref = client.ref("counter/hangs", Counter)
        with pytest.raises(casty.AskTimeoutError, match="thread has not answered"):
            ref.ask(Get(), timeout=1)
        with pytest.raises(casty.NotSentError, match="thread has not started"):
            ref.send(Add(), timeout=0)
        with pytest.raises(casty.NotExecutedError, match="thread"):
            next(client.keys("counter", timeout=0.01))
        with pytest.raises(TimeoutError, match="thread"):
            client.lease("hangs", timeout=0).__enter__()
        goes_on.set()
        assert ref.ask(Add(), timeout=BOUND) == 1


@pytest.mark.extended
def test_a_dropped_client_frees_everything(seed: str) -> None:
    """[ACTOR-68] The client stays open while any of its refs, iterators or leases is in use."""
    run_program("drop", seed)


@pytest.mark.extended
def test_close_ends_the_calls_of_other_threads(client: BlockingClient) -> None:
    """[ACTOR-68] Closing does not release a lease whose `with` block is still running."""
    ref = client.ref("counter/close", Counter)
    ref.ask(Add())
    answers = ref.observe(Get())
    next(answers)
    with ThreadPoolExecutor(1) as pool, pytest.raises(casty.LeaseLostError), client.lease("close") as lease:  # noqa: PT012
        waiting = pool.submit(next, answers)
        client.close()
        assert not lease.is_held
    assert isinstance(waiting.exception(), casty.SystemStoppedError)
    with pytest.raises(casty.SystemStoppedError, match="closed"):
        ref.ask(Add())


@pytest.mark.extended
async def test_lost_lease_clears_is_held_and_raises_on_block_exit() -> None:
    """[ACTOR-69]"""
    with members(1) as started, casty.connect_blocking([started["n1"].address]) as client:
        block = client.lease("job", duration=1.0)
        lease = block.__enter__()
        started["n1"].process.kill()
        await until(lambda: not lease.is_held)
        with pytest.raises(casty.LeaseLostError, match="job"):
            block.__exit__(None, None, None)


@pytest.mark.extended
@pytest.mark.parametrize(
    "program", ["fork_before_use", "fork_after_use", "fork_in_a_lease", "fork_without_hooks"]
)
def test_forked_child_acts_as_a_separate_client(program: str, seed: str) -> None:
    """[ACTOR-69]"""
    run_program(program, seed)


@pytest.mark.extended
def test_ctrl_c_ends_a_call(seed: str) -> None:
    """[ACTOR-68]"""
    run_program("ctrl_c", seed)
    run_program("close_in_a_signal_handler", seed)


@pytest.mark.slow
def test_exception_at_any_line_leaves_the_client_consistent(seed: str) -> None:
    """[ACTOR-68]"""
    run_program("exception_at_each_line", seed)


@pytest.mark.extended
def test_process_exit_flushes_messages_and_releases_leases(seed: str, client: BlockingClient) -> None:
    """[ACTOR-68] This holds even if the process skips its exit handlers."""
    run_program("exit_without_hooks", seed)
    assert client.ref("counter/exit_without_hooks", Counter).ask(Get(), timeout=BOUND) == 20
    with client.lease("exit_without_hooks", timeout=BOUND):
        pass
    run_program("exit_in_a_lease", seed)
    with client.lease("exit_in_a_lease", timeout=BOUND) as lease:
        assert lease.is_held


@pytest.mark.slow
def test_the_exit_waits_for_no_inflight_call(seed: str, client: BlockingClient) -> None:
    """[ACTOR-68] The process also exits if its only seed accepts connections but never answers."""
    run_program("exit_with_open_calls", seed)
    with pytest.raises(TimeoutError, match="holds it"):
        client.lease("exit_with_open_calls", timeout=0.5).__enter__()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        run_program("exit_without_a_cluster", f"127.0.0.1:{silent.getsockname()[1]}")
