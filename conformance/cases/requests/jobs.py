"""Cases for job queues (JOB-*).

The suite acts as the previous leader to write a queue, and then as a worker.
"""

import time
from collections.abc import Sequence
from itertools import count
from typing import Any, Final

from conformance.case import case
from conformance.cases.common.jobs import FIRST_JOB, QUEUE
from conformance.cases.common.sessions import (
    CAPS,
    COUNTER,
    Session,
    expect_response,
    ok,
    open_session,
    session_message,
)
from conformance.cases.requests.replicated_store import (
    counter_record,
    observe,
    outbox_record,
    start_as_successor,
    timer_records,
)
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.levels import Level
from conformance.outcome import ExpectationFailed
from conformance.wire.batch import stamp
from conformance.wire.describe import value_text
from conformance.wire.value import Dataclass, pack

JOB: Final = (b"i" * 16, COUNTER, pack(Dataclass("shop:Charge", {"cents": 250})), None)
"""Every test job's id, actor, payload and context. The node does not know the payload's type."""
TIMEOUT_MS: Final = 3_600_000
SINCE: Final = 1000
"""The time at which the test jobs were enqueued, in milliseconds since the Unix epoch."""
GRACE_SECONDS: Final = 10
"""How long a new leader may wait before it considers any attempt lost (JOB-9)."""


def _row(table: int, key: bytes | str, value: object) -> dict[bytes, bytes]:
    """Return the store entry for one row in a table of the job queue's actor (REPLICA-6, REPLICA-7)."""
    tagged = b"s" + key.encode() if isinstance(key, str) else b"b" + key
    encoded_key = tagged.replace(b"\0", b"\0\xff") + b"\0\0"
    return {f"r{QUEUE}\0".encode() + table.to_bytes(2) + encoded_key: pack([pack(key), pack(value)])}


def _revision(job: int) -> bytes:
    """Return the revision that identifies the test job at the zero-based position `job` in its queue."""
    return stamp(1, 2 + job)


def _queue(
    max_attempts: int | None, job_keys: str = "a", *, bucket: Sequence[object] = ()
) -> dict[bytes, bytes]:
    """Return the store keys of a queue with one waiting job for each letter of `job_keys` (JOB-3, JOB-7).

    The jobs' actor takes no outcome, and their retry delay is 1 ms.
    """
    counts = pack({"waiting": len(job_keys), "running": 0, "paused": 0, "failed": 0})
    statistics = dict.fromkeys(("attempts", "failures", "served", "per_key"), pack(0))
    tables = {"entries": 0, "progress": 1, "line": 2, "keys": 3, "backlog": 4, "ranking": 5}
    attributes = {**tables, "counts": counts, "bucket": pack([*bucket]), **statistics}
    keys = {f"a{QUEUE}".encode(): _revision(len(job_keys)) + pack(attributes)}
    for job, job_key in enumerate(job_keys):
        revision = _revision(job)
        position = SINCE.to_bytes(8) + revision
        size = job_keys.count(job_key)
        waiting = [SINCE, SINCE, "waiting", b"", 0, 0, False, False, "", None, None, bytes(4)]
        keys[f"j{COUNTER}\0".encode() + revision] = QUEUE.encode()
        keys |= _row(0, revision, [*JOB, False, False, TIMEOUT_MS, max_attempts, 1, 1, None, job_key])
        state: list[object] = [*waiting, position, False, 0, 0, 0, [], False]
        keys |= _row(1, revision, state)
        if job == job_keys.index(job_key):
            keys |= _row(2, position, None)
            keys |= _row(3, job_key, [0, position, size - 1, b""])
        else:
            keys |= _row(4, job_key.encode() + b"\xff" + position, None)
            keys |= _row(5, (2**32 - 1 - size).to_bytes(4) + job_key.encode(), None)
    return keys


class _Worker:
    """A scripted job worker that sends requests to the test queue through a client session."""

    def __init__(
        self,
        session: Session,
        *,
        per_key: int | None = None,
        rate: float | None = None,
        heartbeat_timeout: int | None = None,
    ) -> None:
        self._limits = (per_key, rate, heartbeat_timeout)
        self._session = session
        self._serials = count(1)

    def session_message(self, *message: object) -> list[Any]:
        """Build the session's next request, which sends `message` to the queue."""
        return session_message(next(self._serials), message, to=QUEUE)

    async def expect(self, reply: object, *message: object) -> None:
        """Send `message` to the queue, and require `reply`."""
        await self._session.expect(ok(reply), self.session_message(*message))

    async def heartbeat(self, *attempts: object, stops: Sequence[object] = ()) -> None:
        """Send a heartbeat for `attempts`, and require the queue to name `stops` as the attempts to stop."""
        response = await self._session.client.request("heartbeat", QUEUE, pack(["heartbeat", *attempts]))
        expect_response(response, ok([*stops]), "heartbeat")

    async def take_nothing(self) -> None:
        """Try to claim jobs, and require the queue to hand out none."""
        await self.expect([], "take", 10, *self._limits)

    async def take(self, serial: int, number: int, *, job: int = 0, progress: bytes | None = None) -> None:
        """Wait for a job and claim it, requiring this attempt serial, attempt number and saved progress."""
        client = self._session.client
        end = time.monotonic() + client.peer.timeout
        while (await _status(client))[0] == 0 and time.monotonic() < end:
            await client.sleep(0.01)
        attempt = [_revision(job), serial, number, *JOB, TIMEOUT_MS, progress]
        await self.expect([attempt], "take", 1, *self._limits)

    async def report(self, serial: int, outcome: str, data: bytes = b"") -> None:
        """Report the outcome of the attempt `serial` of the first job."""
        await self._session.expect(ok(None), self.session_message("report", FIRST_JOB, serial, outcome, data))


async def _status(client: Client) -> list[Any]:
    """Return the test queue's status as `[waiting, running, paused, since, attempts]` (JOB-1)."""
    response = await client.request("query", QUEUE, pack(["status"]), None)
    match response.status == "ok" and response.value:
        case [int(), int(), int(), int() | None, int()]:
            return [*response.value]
        case other:
            raise ExpectationFailed("[waiting, running, paused, since, attempts] (JOB-1)", value_text(other))


async def _expect_status(client: Client, *wanted: int | None) -> None:
    """Require the test queue's status to be `wanted`: waiting, running, paused, since and attempts (JOB-1)."""
    if (status := await _status(client)) != [*wanted]:
        raise ExpectationFailed(f"the status {value_text([*wanted])} (JOB-1, JOB-4)", value_text(status))


async def _dead_letters(client: Client) -> list[Any]:
    """Wait until the outbox has no pending messages, and return its dead letters."""
    end = time.monotonic() + client.peer.timeout
    while True:
        match outbox := await client.value("$replicas", {"op": "outbox"}):
            case {"waiting": 0, "letters": list()}:
                return [*outbox["letters"]]
            case _ if time.monotonic() > end:
                raise ExpectationFailed("an outbox with no pending messages (JOB-5)", value_text(outbox))
            case _:
                await client.sleep(0.01)


@case("Q-90", "JOB-1", "JOB-3", "JOB-4", capabilities=CAPS)
async def job_has_one_attempt_at_a_time(env: CaseEnv) -> None:
    """A job is retried until it succeeds, and a report for an earlier attempt is ignored.

    given: n2 has written a queue with one job. Then n1 is elected
    when: a client tries to cancel the job. It claims the job, tries to claim another, and releases the
        first. It claims it again and reports failures for the earlier attempt and the current one. It
        claims it once more and reports a result twice
    expect: the cancellation fails. The first claim gets serial 1 and attempt number 1, and the second gets no
        job. After the release comes serial 2 with number 1, which keeps running until its own failure is
        reported, then serial 3 with number 2. The queue ends up empty
    why: two workers would act at the same time, and a worker in another language needs these fields
    """
    _, client = await start_as_successor(env, _queue(None))
    session = await open_session(client)
    worker = _Worker(session)
    await session.expect("failed", worker.session_message("cancel", FIRST_JOB))
    await _expect_status(client, 1, 0, 0, SINCE, 0)
    await worker.take(1, 1)
    await session.expect(ok([]), worker.session_message("take", 10))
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
async def unhandled_job_failure_becomes_a_dead_letter(env: CaseEnv) -> None:
    """A failed job whose actor does not handle the failure becomes a dead letter that can be retried.

    given: n2 has written a queue with one job, limited to one attempt, whose actor does not handle job
        outcomes. Then n1 is elected
    when: a client claims the job and reports a failure. It retries the dead letter, claims the job, and
        reports a result
    expect: the failure creates a dead letter from the actor to the queue. Retrying it yields the same job with
        the same id, and after the result no dead letter remains
    why: a payment that has failed must not disappear
    """
    _, client = await start_as_successor(env, _queue(1))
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
            raise ExpectationFailed(
                f"one dead letter from {COUNTER} to {QUEUE} (JOB-4, JOB-5)", value_text(letters)
            )
    await worker.take(1, 1)
    await worker.report(1, "done", pack("receipt"))
    if letters := await _dead_letters(client):
        raise ExpectationFailed("no dead letter after a success (JOB-5)", value_text(letters))


@case("Q-92", "REPAIR-2", level=Level.STRICT, capabilities=CAPS)
async def new_leader_keeps_work_paused(env: CaseEnv) -> None:
    """A leader suspends a paused actor's timers, stored messages and jobs, but still serves its clients.

    given: n2 has written a counter with a due timer that adds 10, a stored message that adds 100, and a job.
        It has paused all actors. Then n1 is elected
    when: a client adds 1 and tries to claim a job. It resumes all actors, tries again, and observes the
        counter
    expect: while paused, the add returns 1 and no job can be claimed. After the resume, the job can be claimed
        and the counter reaches 111
    why: a restored cluster must not repeat a payment before its operator has looked at it
    """
    keys = {b"a" + COUNTER.encode(): counter_record(stamp(1, 1), 0), b"u": b"restore"}
    _, client = await start_as_successor(
        env, keys | _queue(None) | timer_records(4, 2000, ["add", 10]) | outbox_record(5, ["add", 100])
    )
    session = await open_session(client)
    worker = _Worker(other := await open_session(client))
    await session.expect(ok(1), session_message(1, ["add", 1]))
    await other.expect(ok([]), worker.session_message("take", 10))
    await _expect_status(client, 0, 0, 0, None, 0)
    (await client.ask("$replicas", {"op": "resume", "name": ""})).expect(value={"found": True, "paused": {}})
    await worker.take(1, 1)
    version, value = await observe(client, None)
    while value < 111:
        version, value = await observe(client, version)


@case("Q-96", "JOB-7", capabilities=CAPS)
async def job_keys_take_turns_within_their_limit(env: CaseEnv) -> None:
    """Job keys are served round-robin, and a job keeps its key's slot until it ends.

    given: n2 has written a queue with three jobs of the key a, and then one of b. Then n1 is elected
    when: a client claims jobs with a limit of 2 per key. The first job fails once, and then succeeds
    expect: the client gets jobs with the keys a, b and a, and no more. After the failure it gets only that
        job's retry, and after the success the last job of a
    why: one tenant's backlog would block the others, or a job would overtake an earlier one
    """
    _, client = await start_as_successor(env, _queue(None, "aaab"))
    worker = _Worker(await open_session(client), per_key=2)
    for job in (0, 3, 1):
        await worker.take(1, 1, job=job)
    await worker.take_nothing()
    await _expect_status(client, 0, 3, 0, None, 3)
    await worker.report(1, "failed", b"no answer")
    await worker.take(2, 2)
    await worker.take_nothing()
    await worker.report(2, "done", pack("receipt"))
    await worker.take(1, 1, job=2)


@case("Q-96a", "JOB-7", level=Level.STRICT, capabilities=CAPS)
async def lost_last_attempt_frees_its_slot(env: CaseEnv) -> None:
    """A job whose last attempt is lost frees its slot exactly once, and the attempt cannot be revived.

    given: n2 has written a queue with three jobs of one key, each limited to one attempt of an hour. Then n1
        is elected
    when: a client claims the first job with a limit of 1 per key, and sends no heartbeat until it has claimed
        the second. It then sends progress, a heartbeat and a result for the first, and a result for the second
    expect: the second job starts while the first is still running. The reply to the progress does not list the
        lost attempt as revivable. The third job starts only after the result of the second
    why: a dead worker would block the key for an hour, or two current attempts would share one slot
    """
    _, client = await start_as_successor(env, _queue(1, "aaa"))
    silent = _Worker(await open_session(client), per_key=1, heartbeat_timeout=3)
    healthy = _Worker(await open_session(client), per_key=1)
    await silent.take(1, 1)
    end = time.monotonic() + GRACE_SECONDS + client.peer.timeout
    while (await _status(client))[0] == 0 and time.monotonic() < end:
        await client.sleep(0.25)
    await healthy.take(1, 1, job=1)
    await _expect_status(client, 0, 2, 0, None, 2)
    await silent.expect([], "progress", [FIRST_JOB, 1, pack("late")])
    await silent.heartbeat([FIRST_JOB, 1])
    await silent.report(1, "done", pack("receipt"))
    await healthy.take_nothing()
    await healthy.expect(None, "report", _revision(1), 1, "done", pack("receipt"))
    await healthy.take(1, 1, job=2)


@case("Q-97", "JOB-8", capabilities=CAPS)
async def workers_share_the_rate_limit(env: CaseEnv) -> None:
    """All workers draw from one token bucket, and an empty bucket hides the waiting jobs.

    given: n2 has written a queue with two jobs of different keys. Then n1 is elected
    when: two sessions claim jobs with a limit of one attempt in 1,000 seconds
    expect: one job for the first, none for the second, and a status without waiting jobs
    why: each new worker would raise the load on the provider, and throttled workers would poll
    """
    _, client = await start_as_successor(env, _queue(None, "ab"))
    await _Worker(await open_session(client), rate=0.001).take(1, 1)
    await _Worker(await open_session(client), rate=0.001).take_nothing()
    await _expect_status(client, 0, 1, 0, None, 1)


@case("Q-97a", "JOB-8", level=Level.STRICT, capabilities=CAPS)
async def burst_is_a_tenth_of_the_rate(env: CaseEnv) -> None:
    """One take starts at most a tenth of a second's worth of attempts, even if more tokens were stored.

    given: n2 has written a queue with five jobs, and a bucket with 20 tokens. Then n1 is elected
    when: a client claims ten jobs with a limit of 20 attempts per second
    expect: the claim starts only one or two jobs
    why: a full bucket and its refill would start almost twice the limit within one second
    """
    _, client = await start_as_successor(env, _queue(None, "abcde", bucket=[20, 20.0, SINCE, 0, b""]))
    session = await open_session(client)
    await session.expect("ok", _Worker(session).session_message("take", 10, None, 20))
    running = (await _status(client))[1]
    if running not in (1, 2):
        raise ExpectationFailed("one or two running jobs (JOB-8)", value_text(running))


@case("Q-98", "JOB-9", capabilities=CAPS)
async def attempt_without_heartbeats_is_lost(env: CaseEnv) -> None:
    """An attempt without heartbeats is retried before its deadline, and its late success stops the retry.

    given: n2 has written a queue with two jobs that may run for an hour. Then n1 is elected
    when: a client claims both with a heartbeat timeout of 8 s, but sends heartbeats only for one. It claims
        the other again, and reports a result for the lost attempt
    expect: only the silent attempt is retried; after the result, a heartbeat's reply names the retry
    why: the job of a dead worker would wait for its whole timeout
    """
    _, client = await start_as_successor(env, _queue(None, "ab"))
    worker = _Worker(await open_session(client), heartbeat_timeout=8)
    await worker.take(1, 1)
    await worker.take(1, 1, job=1)
    healthy = [_revision(1), 1]
    end = time.monotonic() + GRACE_SECONDS + client.peer.timeout
    while (await _status(client))[0] == 0 and time.monotonic() < end:
        await worker.heartbeat(healthy)
        await client.sleep(0.25)
    await worker.take(2, 2)
    await _expect_status(client, 0, 2, 0, None, 3)
    await worker.heartbeat(healthy, [FIRST_JOB, 2])
    await worker.report(1, "done", pack("receipt"))
    await worker.heartbeat(healthy, [FIRST_JOB, 2], stops=[[FIRST_JOB, 2]])


@case("Q-99", "JOB-10", "JOB-4", capabilities=CAPS)
async def next_attempt_gets_the_progress(env: CaseEnv) -> None:
    """A stopped or postponed job uses up no attempt, and resumes with the progress of its last attempt.

    given: n2 has written a queue with one job, limited to one attempt, and its progress. Then n1 is elected
    when: a client claims the job and reports stopped. It claims it again, sends progress for the current
        attempt and then for the earlier one, and reports retry. It claims it once more
    expect: the first two claims carry the stored progress, and the third the progress of the second attempt
    why: a restart would fail healthy jobs, and a stale worker would overwrite newer progress
    """
    _, client = await start_as_successor(env, _queue(1) | {b"h" + FIRST_JOB: stamp(1, 4) + pack("stored")})
    worker = _Worker(await open_session(client))
    await worker.take(1, 1, progress=pack("stored"))
    await worker.report(1, "stopped")
    await worker.take(2, 2, progress=pack("stored"))
    await worker.expect([], "progress", [FIRST_JOB, 2, pack("current")], [FIRST_JOB, 1, pack("stale")])
    await worker.report(2, "retry", (100).to_bytes(8))
    await worker.take(3, 3, progress=pack("current"))
