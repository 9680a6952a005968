"""Programs that use a blocking client while they fork, get Ctrl-C or exit. Assertions report failures.

python -m tests.client.programs PROGRAM SEED KEY
"""

import contextlib
import ctypes
import gc
import itertools
import linecache
import os
import signal
import sys
import threading
import traceback
import warnings
from collections.abc import Callable
from fractions import Fraction
from functools import partial
from types import FrameType
from typing import Any
from unittest import mock

import casty
from tests.client.actors import Add, Counter, Do, Get

PROGRAM, SEED, KEY = sys.argv[1:]
BOUND = 30.0

client = casty.connect_blocking([SEED])
client.register_type(Fraction, "fraction", encode=str, decode=Fraction)
counter = client.ref(f"counter/{KEY}", Counter)


def raises(kind: type[BaseException], call: Callable[[], object]) -> None:
    with contextlib.suppress(kind):
        call()
        raise SystemExit(f"{call} has raised no {kind.__name__}")


def acquire_lease(timeout: float | None = None) -> None:
    with client.lease(KEY, duration=3 * BOUND, timeout=timeout):
        pass


def join(*children: int) -> None:
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * len(children)


def fork_without_hooks() -> None:
    """Fork without running Python's fork hooks, as uWSGI does.

    No other thread may be waiting for the GIL at that moment, so the client's thread is parked in `os.read`.
    """
    thread = client._starter.thread()
    (reader, writer) = os.pipe()
    with client.lease(KEY, duration=3 * BOUND) as lease:
        thread.post(partial(os.read, reader, 1))
        raises(TimeoutError, partial(client.wait_ready, 0))
        if not (child := ctypes.PyDLL(None).fork()):
            os._exit(lease.is_held or counter.ask(Add(), timeout=BOUND) != 1)
        os.write(writer, b"x")
        join(child)
        assert (lease.is_held, counter.ask(Add(), timeout=BOUND)) == (True, 2)


def drop() -> None:
    def used() -> tuple[int, int]:
        return threading.active_count(), len(os.listdir("/dev/fd"))

    before = used()
    gc.disable()
    with warnings.catch_warnings(record=True) as caught:
        ref = casty.connect_blocking([SEED]).ref(counter.address, Counter)
        ref.send(Add(), timeout=BOUND)
        answers = ref.observe(Get())
        del ref
        with casty.connect_blocking([SEED]).lease(KEY) as lease:
            assert (next(answers), lease.is_held, caught) == (1, True, [])
        del answers
        for thread in set(threading.enumerate()) - {threading.current_thread()}:
            thread.join(BOUND)
    assert ([each.category for each in caught], used()) == ([ResourceWarning] * 2, before)


def close_in_a_signal_handler() -> None:
    """Close the client from a signal handler that runs while a call is being passed to the client's thread."""
    signal.signal(signal.SIGUSR1, lambda *_: client.close())
    counter.ask(Get())
    loop: Any = client._starter.thread()._loop
    original = loop.call_soon_threadsafe

    def interrupted(*arguments: Any) -> object:
        patch.stop()
        signal.raise_signal(signal.SIGUSR1)
        return original(*arguments)

    (patch := mock.patch.object(loop, "call_soon_threadsafe", interrupted)).start()
    raises(casty.SystemStoppedError, partial(counter.send, Add()))


def fork_before_use() -> None:
    """Check that each forked process has its own session, so that its messages are not taken for duplicates."""
    before = counter.ask(Get()) if PROGRAM == "fork_after_use" else 0
    children: list[int] = []
    for _ in range(3):
        children.append(os.fork())
        if not children[-1]:
            break
    for _ in range(10):
        counter.ask(Add(), timeout=BOUND)
    assert counter.ask(Do("echo", Fraction(1, 3)), timeout=BOUND) == Fraction(1, 3)
    if children[-1]:
        join(*children)
        assert counter.ask(Get(), timeout=BOUND) == before + 40


def fork_after_use() -> None:
    counter.ask(Add(), timeout=BOUND)
    answers = counter.observe(Get())
    next(answers)
    if not (child := os.fork()):
        raises(RuntimeError, lambda: next(answers))
        del answers
        gc.collect()
        return
    join(child)
    fork_before_use()
    if os.getpid() == PARENT:
        assert next(answers) == 41


def fork_in_a_lease() -> None:
    """Fork twice while holding a lease. One child leaves the `with` block, and the other exits inside it."""
    try:
        with client.lease(KEY, duration=3 * BOUND) as lease:
            if not (exiting := os.fork()):
                sys.exit()
            if leaving := os.fork():
                join(exiting, leaving)
            assert lease.is_held == bool(leaving)
            raises(TimeoutError, partial(acquire_lease, 0.3))
    except casty.LeaseLostError:
        assert os.getpid() != PARENT
        gc.collect()
    else:
        assert os.getpid() == PARENT
        acquire_lease(BOUND)


def ctrl_c() -> None:
    """Interrupt blocking calls, then check that the client works and no interrupted call acquires the lease."""
    counter.ask(Add(), timeout=BOUND)
    answers = counter.observe(Get())
    lost = casty.connect_blocking(["127.0.0.1:9"])
    next(answers)
    with lost, client.lease(KEY, duration=3 * BOUND):
        for call in (
            partial(lost.ref("a", Counter).ask, Add(), timeout=None),
            acquire_lease,
            partial(next, answers),
        ):
            threading.Thread(target=when_waiting, args=(PARENT_THREAD, interrupt)).start()
            raises(KeyboardInterrupt, call)
    assert counter.ask(Add(), timeout=BOUND) == 2
    acquire_lease(BOUND)


def exception_at_each_line() -> None:
    """Raise `KeyboardInterrupt` at each line in turn while a new client acquires and releases a lease."""

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        # Python ignores exceptions in finalizers, and an earlier client may be collected at any line.
        in_finalizer = any(caller.f_code.co_name == "__del__" for caller, _ in traceback.walk_stack(frame))
        is_ours = "/casty/client/" in frame.f_code.co_filename and not in_finalizer
        text = linecache.getline(frame.f_code.co_filename, frame.f_lineno).lstrip()
        may_interrupt = event == "line" and not text.startswith("with ")  # no signal comes before `__exit__`
        if may_interrupt and next(left, None) is None:
            raise KeyboardInterrupt
        return trace if is_ours else None

    for number in itertools.count():
        with casty.connect_blocking([SEED]) as new:
            left = iter(range(number))
            sys.settrace(trace)
            with contextlib.suppress(KeyboardInterrupt), new.lease(f"{KEY}-{number}", duration=3 * BOUND):
                pass
            sys.settrace(None)
            with new.lease(f"{KEY}-{number}", timeout=BOUND):
                pass
        if next(left, None) is not None:
            break


def interrupt() -> None:
    signal.pthread_kill(PARENT_THREAD, signal.SIGINT)


def when_waiting(thread: int | None, then: Callable[[], object] = lambda: None) -> None:
    """Wait until the thread is blocked on the result of a client call, and then call `then`."""
    while sys._current_frames()[thread or 0].f_code.co_qualname != "_Call.sleep":
        os.sched_yield()
    then()


def in_background(call: Callable[[], object]) -> None:
    def run() -> None:
        with contextlib.suppress(casty.CastyError):
            call()

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    when_waiting(thread.ident)


def exit_without_hooks() -> None:
    for _ in range(20):
        counter.send(Add(), timeout=BOUND)
    acquire_lease()
    os._exit(0)


def exit_in_a_lease() -> None:
    with client.lease(KEY, duration=3 * BOUND):
        sys.exit()


def exit_with_open_calls() -> None:
    """Exit with calls in flight and a lease still in use, which must therefore not be released."""
    counter.ask(Add(), timeout=BOUND)
    HELD.enter_context(client.lease(KEY, duration=3 * BOUND))
    answers = counter.observe(Get())
    next(answers)
    in_background(acquire_lease)
    in_background(partial(next, answers))


def exit_without_a_cluster() -> None:
    raises(casty.NotSentError, partial(counter.send, Add(), timeout=0))
    in_background(acquire_lease)
    in_background(partial(counter.ask, Add(), timeout=None))


PARENT = os.getpid()
PARENT_THREAD = threading.get_ident()
HELD = contextlib.ExitStack()
globals()[PROGRAM]()
