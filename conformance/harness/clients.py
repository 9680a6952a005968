"""Client workloads that run during a case, and the checks on their results."""

import asyncio
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Final

from conformance.harness.workload.generator import Load, run_workload
from conformance.harness.workload.session_client import is_replicated
from conformance.history import Result, Verdict, check, write_history
from conformance.history.operation import Operation
from conformance.outcome import ExpectationFailed, Inconclusive, wrong_answer
from conformance.trace.store import Trace
lazy from conformance.history.page import page  # Jinja would slow the start of every worker

LOAD: Final = Load(clients=4, keys=3, operations_per_key=60, pause=(0.0, 0.03))
"""The default workload: enough operations to overlap, but few enough to check for linearizability."""
EXACT: Final = replace(LOAD, has_sessions=True)
"""The default workload plus replicated counters, whose increments apply exactly once (SESSION-2)."""
CHECK_SECONDS: Final = 20.0
"""The time limit for a linearizability check, before scaling for slow machines."""
STATES_MAX: Final = 1_000_000
"""The maximum number of states that the linearizability check explores per key (about 500 MB)."""


class Clients:
    """A handle on a running client workload, with the history of its operations so far."""

    def __init__(self, trace: Trace, timeout: float) -> None:
        self.history: list[Operation] = []
        self._trace = trace
        self._timeout = timeout
        self._operation_done = asyncio.Event()
        self._is_stopping = False
        self._error: BaseException | None = None

    def committed(self, since: float) -> int:
        """Count the successful writes that started at or after the trace time `since`.

        Reads are excluded, because a leader can serve them without committing anything.
        """
        return sum(done.op != "get" and done.outcome == "ok" and done.called >= since for done in self.history)

    async def progress(self, more: int = 20) -> None:
        """Wait until `more` new writes have succeeded, or fail the case after the timeout.

        If the workload has ended with an error, such as a malformed answer, raise that error instead.
        """
        since = self._trace.now()
        try:
            async with asyncio.timeout(self._timeout):
                while self.committed(since) < more:
                    if self._error is not None:
                        raise self._error
                    self._operation_done.clear()
                    await self._operation_done.wait()
        except TimeoutError:
            text = f"{self.committed(since)} within {self._timeout:.1f} s"
            raise ExpectationFailed(f"{more} commands to succeed", text) from None

    def expect_known_outcomes(self) -> None:
        """Fail the case if a write to a replicated counter has an unknown outcome, or if none succeeded."""
        messages = [done for done in self.history if is_replicated(done.key) and done.op != "get"]
        if not any(done.outcome == "ok" for done in messages):
            raise ExpectationFailed("messages in sessions to succeed (SESSION-3)", f"none of {len(messages)}")
        unknown = [done for done in messages if done.outcome == "unknown"]
        if unknown:
            raise ExpectationFailed(
                "a response to each message (SESSION-3)",
                f"{len(unknown)} without a response, such as {unknown[0]}",
            )

    def enough(self, _: list[Operation]) -> bool:
        """Return whether the workload should stop. Clients call this after each operation."""
        self._operation_done.set()
        return self._is_stopping

    def on_workload_done(self, workload: asyncio.Task[list[Operation]]) -> None:
        """Pass the error with which the workload has ended, if any, to the callers of `progress`."""
        if not workload.cancelled():
            self._error = workload.exception()
            self._operation_done.set()

    def finish(self) -> None:
        """Tell each client to stop after its current operation."""
        self._is_stopping = True


@asynccontextmanager
async def run_clients(
    addresses: Mapping[str, str],
    trace: Trace,
    rng: Random,
    *,
    scale: float,
    timeout: float,
    load: Load = LOAD,
) -> AsyncGenerator[Clients]:
    """Run a client workload against the nodes at `addresses` for the duration of the block.

    On leaving the block, operations in flight are allowed to finish, so that the history is complete.
    """
    done = Clients(trace, timeout)
    clients = asyncio.create_task(
        run_workload(
            addresses,
            rng,
            trace.now,
            done.enough,
            load=load,
            history=done.history,
            size=len(addresses),
            attempt_seconds=1.0 * scale,
            timeout=timeout if load.has_sessions else 2.0 * scale,
        )
    )
    clients.add_done_callback(done.on_workload_done)
    try:
        yield done
        done.finish()
        await clients
    finally:
        clients.cancel()  # after a failure, an operation in flight would otherwise wait for its timeout
        await asyncio.wait([clients])


def check_history(history: list[Operation], scale: float) -> Verdict:
    """Check a history for linearizability, within limits on time and memory, and return the verdict."""
    return check(history, seconds=CHECK_SECONDS * scale, states=STATES_MAX)


def save_history(
    history: list[Operation], trace: Trace, folder: Path, verdict: Verdict | None, problems: Sequence[str] = ()
) -> None:
    """Write history.json and timeline.html to `folder`. The page also lists `problems`."""
    write_history(history, folder / "history.json")
    title = f"History of {folder.name}"
    html = page(history, trace, verdict, title=title, remarks=[*problems, describe_start(trace)])
    (folder / "timeline.html").write_text(html, encoding="utf-8", errors="backslashreplace")


def describe_start(trace: Trace) -> str:
    """Say at which clock time the seconds of a trace begin, so that they can be matched with servers' logs."""
    return f"times are in seconds since {trace.header.began.isoformat(' ', 'milliseconds')}"


def expect_linearizable(history: list[Operation], trace: Trace, folder: Path, scale: float) -> None:
    """Check that a history of client operations is linearizable.

    Raises:
        ExpectationFailed: The history is not linearizable.
        Inconclusive: The check reached its time or memory limit.
    """
    verdict = check_history(history, scale)
    if verdict.result is Result.LINEARIZABLE:
        return
    save_history(history, trace, folder, verdict)
    if verdict.result is Result.INCONCLUSIVE:
        raise Inconclusive(f"the history is {verdict.text}")
    examples = "; ".join(map(str, verdict.operations[:8]))
    raise wrong_answer(
        "a linearizable history (KV-2, COMMIT-4)", f"{verdict.text}. Operations involved: {examples}"
    )


def expect_no_lost_writes(history: list[Operation], final: Mapping[str, object]) -> None:
    """Fail the case if a key's final value has lost an acknowledged append or increment, or has one twice."""
    for key, value in final.items():
        operations = [done for done in history if done.key == key]
        if any(done.op not in ("append", "incr", "get") for done in operations):
            continue
        for done in operations:
            if done.op == "append":
                count = str(value or "").split().count(str(done.argument).strip())
                if not (done.outcome == "ok") <= count <= (done.outcome != "failed"):
                    raise wrong_answer(
                        f"{done} to be in the final value {_allowed_count(done)}", f"{count} times"
                    )
        acked = sum(done.argument for done in operations if done.op == "incr" and done.outcome == "ok")
        unknown = sum(done.argument for done in operations if done.op == "incr" and done.outcome == "unknown")
        if any(done.op == "incr" for done in operations) and not acked <= _number(value) <= acked + unknown:
            raise wrong_answer(
                f"{key} to be between {acked} (the acknowledged count) and {acked + unknown}", repr(value)
            )


def _allowed_count(done: Operation) -> str:
    return {"ok": "once", "failed": "never"}.get(done.outcome, "at most once")


def _number(value: object) -> float:
    return value if isinstance(value, int | float) else 0
