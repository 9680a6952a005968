"""The time limit, signal handlers and other threads can all act while the accelerator is running."""

from __future__ import annotations

import signal
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from types import FrameType
from typing import NoReturn

import pytest

from casty.errors import SerializationError
from casty.replicated.execution.time_limit import TimeLimit, TimeLimitExceeded
from casty.serialization import speedups
from casty.serialization.registry import TypeRegistry
from casty.serialization.relocation import MemberRelocations
from casty.serialization.type_filter import TypeFilter
from casty.serialization.value_codec import ValueCodec

pytestmark = [pytest.mark.needs("accelerator"), pytest.mark.real_time]

CHECKPOINT = "_checkpoint"
"""The Python function that the accelerator calls regularly. Code that finds it running interrupted the C."""
ATTEMPTS = 200
"""An interruption may also arrive between two calls of the accelerator, which proves nothing."""

type Call = Callable[[], object]


@pytest.fixture(params=["encode", "decode", "type filter", "decoding cost"])
def call(request: pytest.FixtureRequest) -> Call:
    """Return a long call of one of the accelerator's entry points, which needs Python for no part of it."""
    types = TypeRegistry()
    codec = ValueCodec(types)
    value = [0] * 1_000_000
    data = codec.encode(value)
    calls: dict[str, Call] = {
        "encode": partial(codec.encode, value),
        "decode": partial(codec.decode, data),
        "type filter": partial(
            TypeFilter(types, MemberRelocations(types, lambda _: []), codec, codec).check, data
        ),
        "decoding cost": partial(speedups.value_cost, data, 2 * len(value)),
    }
    return calls[request.param]


def repeat_forever(call: Call) -> NoReturn:
    # This needs its own frame. In Python 3.12, an exception at a loop's jump can skip an enclosing `finally`.
    while True:
        call()


def is_interrupted_in_c(limit: TimeLimit, call: Call) -> bool:
    """Repeat a call until the time limit interrupts it, and return whether the accelerator was running."""
    limit.start()
    limit.slice_begins()
    try:
        try:
            limit.enter()
            repeat_forever(call)
        finally:
            limit.leave()
    except TimeLimitExceeded as error:
        # A slow tracer, such as coverage, can be interrupted again while the first exception propagates.
        first: BaseException = error
        while first.__context__ is not None:
            first = first.__context__
        return CHECKPOINT in [frame.name for frame in traceback.extract_tb(first.__traceback__)]
    finally:
        limit.slice_ends()
        limit.stop()


@pytest.mark.platforms("linux", "darwin", reason="needs SIGALRM")
@pytest.mark.timeout(method="thread")  # leaves SIGALRM to the time limit
def test_time_limit_interrupts_the_main_thread(call: Call) -> None:
    assert any(is_interrupted_in_c(TimeLimit(0.01), call) for _ in range(ATTEMPTS))


def test_time_limit_interrupts_another_thread(call: Call) -> None:
    def attempt() -> bool:
        limit = TimeLimit(0.01)
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(is_interrupted_in_c, limit, call)
            while not wait([result], timeout=0.005).done:
                limit.look(0.005)  # as the watchdog does
        return result.result()

    assert any(attempt() for _ in range(ATTEMPTS))


def test_other_threads_run_during_a_call(call: Call) -> None:
    stop = threading.Event()

    def repeat() -> None:
        while not stop.is_set():
            call()

    def is_in_c() -> bool:
        stop.wait(0.001)  # hands over the GIL
        assert worker.ident is not None
        return sys._current_frames()[worker.ident].f_code.co_name == CHECKPOINT

    worker = threading.Thread(target=repeat)
    worker.start()
    try:
        assert any(is_in_c() for _ in range(ATTEMPTS))
    finally:
        stop.set()
        worker.join()


@pytest.mark.platforms("linux", "darwin", reason="needs SIGALRM")
@pytest.mark.timeout(method="thread")
def test_exception_from_a_signal_handler_is_not_swallowed(call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    # Searching a million items for one that cannot be encoded would take seconds.
    monkeypatch.setattr("casty.serialization.value_codec.locate_error", lambda *_: None)
    raised: list[Exception] = []

    def expire(number: int, frame: FrameType | None) -> None:
        if not raised and frame is not None and frame.f_code.co_name == CHECKPOINT:
            raised.append(TimeoutError("the application's own deadline"))
            raise raised[0]

    def repeat_until_raised() -> None:
        for _ in range(10 * ATTEMPTS):
            call()
            assert not raised, "the call returned although the handler raised an exception"

    previous = signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
    try:
        with pytest.raises((TimeoutError, SerializationError)) as caught:
            repeat_until_raised()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
    assert raised[0] in (caught.value, caught.value.__cause__)
