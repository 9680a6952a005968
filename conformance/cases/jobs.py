"""Cases for job queues (JOB-*).

The suite acts as the previous leader to write a queue, and then as a worker.
"""

from __future__ import annotations

import time
from itertools import count
from typing import Any, Final

from conformance.case import Level, case
from conformance.cases.replicas import counter, observe, stored, succeed, timer
from conformance.cases.sessions import CAPS, COUNTER, Session, item, ok, open_session
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.outcome import ExpectationFailed
from conformance.wire.batch import stamp
from conformance.wire.describe import said
from conformance.wire.value import Dataclass, pack

QUEUE: Final = "$jobs/shop:Charge"
STAMP: Final = stamp(1, 2)
JOB: Final = (b"i" * 16, COUNTER, pack(Dataclass("shop:Charge", {"cents": 250})), None)
"""Its id, its actor, the job and its context. The node does not know this type."""
TIMEOUT_MS: Final = 3_600_000
SINCE: Final = 1000


def _row(table: int, key: bytes, value: object) -> dict[bytes, bytes]:
    """REPLICA-6, REPLICA-7."""
    place = b"b" + key.replace(b"\0", b"\0\xff") + b"\0\0"
    return {f"r{QUEUE}\0".encode() + table.to_bytes(2) + place: pack([pack(key), pack(value)])}


def _queue(max_attempts: int | None) -> dict[bytes, bytes]:
    """The keys of a queue with one waiting job, whose actor takes no outcome (JOB-3). A pause is 1 ms."""
    counts = pack({"waiting": 1, "running": 0, "paused": 0, "failed": 0})
    figures = dict.fromkeys(("attempts", "failures", "served"), pack(0))
    attributes = {"entries": 0, "progress": 1, "line": 2, "counts": counts, **figures}
    return {
        f"a{QUEUE}".encode(): stamp(1, 3) + pack(attributes),
        f"j{COUNTER}\0".encode() + STAMP: QUEUE.encode(),
        **_row(0, STAMP, [*JOB, False, False, TIMEOUT_MS, max_attempts, 1, 1]),
        **_row(1, STAMP, [SINCE, SINCE, "waiting", b"", 0, 0, False, False, "", None, None]),
        **_row(2, SINCE.to_bytes(8) + STAMP, None),
    }


class _Worker:
    """A session with the queue."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._serials = count(1)

    def item(self, *message: object) -> list[Any]:
        return item(next(self._serials), message, to=QUEUE)

    async def take(self, serial: int, number: int) -> None:
        """Waits for the job. Raises `ExpectationFailed` unless its attempt has this serial and number."""
        client = self._session.client
        end = time.monotonic() + client.peer.timeout
        while (await _status(client))[0] == 0 and time.monotonic() < end:
            await client.value("$sleep", 0.01)
        await self._session.expect(ok([[STAMP, serial, number, *JOB, TIMEOUT_MS]]), self.item("take", 10))

    async def report(self, serial: int, outcome: str, data: bytes = b"") -> None:
        await self._session.expect(ok(None), self.item("report", STAMP, serial, outcome, data))


async def _status(client: Client) -> list[Any]:
    response = await client.request("query", QUEUE, pack(["status"]), None)
    match response.status == "ok" and response.value:
        case [int(), int(), int(), int() | None, int()]:
            return [*response.value]
        case other:
            raise ExpectationFailed("[waiting, running, paused, since, attempts] (JOB-1)", said(other))


async def _expect_status(client: Client, *wanted: int | None) -> None:
    if (status := await _status(client)) != [*wanted]:
        raise ExpectationFailed(f"the status {said([*wanted])} (JOB-1, JOB-4)", said(status))


async def _dead_letters(client: Client) -> list[Any]:
    """The dead letters, when no message waits."""
    end = time.monotonic() + client.peer.timeout
    while True:
        match outbox := await client.value("$replicas", {"op": "outbox"}):
            case {"waiting": 0, "letters": list()}:
                return [*outbox["letters"]]
            case _ if time.monotonic() > end:
                raise ExpectationFailed("an outbox with no pending messages (JOB-5)", said(outbox))
            case _:
                await client.value("$sleep", 0.01)


@case("Q-90", "JOB-1", "JOB-3", "JOB-4", capabilities=CAPS)
async def job_has_one_attempt_at_a_time(env: CaseEnv) -> None:
    """A job is retried until it succeeds, and a report for an earlier attempt is ignored.

    given: n2 has written a queue with one job. Then n1 is elected
    when: a client tries to cancel the job. It claims the job, tries to claim another, and releases the
        first. It claims it again and reports failures for the earlier attempt and the current one. It
        claims it once more and reports a result twice
    expect: a failure; serial 1 with number 1, and no job; serial 2 with number 1, which runs until its own
        report; serial 3 with number 2; and an empty queue
    why: two workers would act at the same time, and a worker in another language needs these fields
    """
    _, client = await succeed(env, _queue(None))
    session = await open_session(client)
    worker = _Worker(session)
    await session.expect("failed", worker.item("cancel", STAMP))
    await _expect_status(client, 1, 0, 0, SINCE, 0)
    await worker.take(1, 1)
    await session.expect(ok([]), worker.item("take", 10))
    await worker.report(1, "returned")
    await worker.take(2, 1)
    await worker.report(1, "failed", b"too late")
    await _expect_status(client, 0, 1, 0, None, 2)
    await worker.report(2, "failed", b"no answer")
    await worker.take(3, 2)
    for _ in range(2):
        await worker.report(3, "done", pack("receipt"))
    await _expect_status(client, 0, 0, 0, None, 3)


@case("Q-91", "JOB-5", "JOB-4", "REPLICA-12", capabilities=CAPS)
async def failure_that_no_actor_takes_is_a_dead_letter(env: CaseEnv) -> None:
    """A failed job whose actor does not handle the failure becomes a dead letter that can be retried.

    given: n2 has written a queue with one job, limited to one attempt, whose actor does not handle job
        outcomes. Then n1 is elected
    when: a client claims the job and reports a failure. It retries the dead letter, claims the job, and
        reports a result
    expect: a dead letter from the actor to the queue; the same job with the same id; and no dead letter
    why: a payment that has failed must not disappear
    """
    _, client = await succeed(env, _queue(1))
    worker = _Worker(await open_session(client))
    await worker.take(1, 1)
    await worker.report(1, "failed", b"no answer")
    match letters := await _dead_letters(client):
        case [{"id": str(id), "receiver": receiver, "sender": sender}] if (receiver, sender) == (
            QUEUE,
            COUNTER,
        ):
            (await client.ask("$replicas", {"op": "retry", "id": id})).expect(value={"found": True})
        case _:
            raise ExpectationFailed(f"one dead letter from {COUNTER} to {QUEUE} (JOB-4, JOB-5)", said(letters))
    await worker.take(1, 1)
    await worker.report(1, "done", pack("receipt"))
    if letters := await _dead_letters(client):
        raise ExpectationFailed("no dead letter after a success (JOB-5)", said(letters))


@case("Q-92", "REPAIR-2", level=Level.STRICT, capabilities=CAPS)
async def new_leader_holds_paused_work(env: CaseEnv) -> None:
    """A leader suspends a paused actor's timers, stored messages and jobs, but still serves its clients.

    given: n2 has written a counter with a due timer that adds 10, a stored message that adds 100, and a job.
        It has paused all actors. Then n1 is elected
    when: a client adds 1 and tries to claim a job. It resumes all actors, tries again, and observes the
        counter
    expect: 1 and no job; then the job, and the value 111
    why: a restored cluster must not repeat a payment before its operator has looked at it
    """
    keys = {b"a" + COUNTER.encode(): counter(stamp(1, 1), 0), b"u": b"restore"}
    _, client = await succeed(env, keys | _queue(None) | timer(4, 2000, ["add", 10]) | stored(5, ["add", 100]))
    session, worker = await open_session(client), _Worker(other := await open_session(client))
    await session.expect(ok(1), item(1, ["add", 1]))
    await other.expect(ok([]), worker.item("take", 10))
    await _expect_status(client, 0, 0, 0, None, 0)
    (await client.ask("$replicas", {"op": "resume", "name": ""})).expect(value={"found": True, "paused": {}})
    await worker.take(1, 1)
    version, value = await observe(client, None)
    while value < 111:
        version, value = await observe(client, version)
