"""Tests that values which are slow to decode are refused wherever a client can send one (CLIENT-6)."""

import asyncio
from collections.abc import Awaitable, Callable
from decimal import Decimal

import pytest

from casty import ActorFailedError, IdempotencyKeyReusedError, JobContext, SerializationError
from casty.testing import Cluster
from tests.cluster.test_declared_types import Export, Peers, RefusedError, Report, Shelf, Store, tenant

SLOW = {1 + ((2**61 - 1) << 100), Decimal(1)}
"""A long integer and a Decimal with the same hash."""


async def send_message(peers: Peers) -> None:
    with pytest.raises(ActorFailedError, match="too slow to decode") as raised:
        await peers.client.ref("shelf/1", Shelf).ask(Store(SLOW))
    assert raised.value.effect == "no"


async def retry_with_another_message(peers: Peers) -> None:
    shelf = peers.client.ref("shelf/1", Shelf)
    await shelf.ask(Store(1), idempotency_key="key")
    with pytest.raises(ActorFailedError, match="too slow to decode"):
        await shelf.ask(Store(SLOW), idempotency_key="key")


async def send_query(peers: Peers) -> None:
    with pytest.raises(ActorFailedError, match="too slow to decode"):
        await peers.client.ref("shelf/1", Shelf).ask(Report(SLOW))


async def propagate_context(peers: Peers) -> None:
    tenant.set(SLOW)
    with pytest.raises(SerializationError, match="context cannot be decoded: the value is too slow"):
        await peers.report()


async def ask_ordinary_actor(peers: Peers) -> None:
    with pytest.raises(SerializationError, match="too slow to decode"):
        await peers.non_member.ref("echo", node="n1").ask(SLOW)


async def send_long_integer(peers: Peers) -> None:
    with pytest.raises(SerializationError, match="too expensive to decode"):
        await peers.client.ref("shelf/1", Shelf).ask(Store(1 << 80_000))


async def return_job_result(peers: Peers) -> None:
    async def export(job: Export, ctx: JobContext) -> object:
        return SLOW

    [outcome] = (await peers.run_job(export))["seen"]
    assert "too slow to decode" in outcome


async def raise_job_error(peers: Peers) -> None:
    async def export(job: Export, ctx: JobContext) -> object:
        raise RefusedError(SLOW)

    [outcome] = (await peers.run_job(export))["seen"]
    assert outcome.startswith("ApplicationError: RefusedError")  # only its text is kept


async def report_progress(peers: Peers) -> None:
    async def export(job: Export, ctx: JobContext) -> None:
        ctx.report_progress(SLOW)
        await asyncio.sleep(8)

    assert (await peers.run_job(export))["progress"] is None


@pytest.mark.usefixtures("failing_actors")
@pytest.mark.parametrize(
    "attack",
    [
        send_message,
        retry_with_another_message,
        send_query,
        propagate_context,
        ask_ordinary_actor,
        send_long_integer,
        return_job_result,
        raise_job_error,
        report_progress,
    ],
)
async def test_values_that_are_slow_to_decode_are_refused(
    cluster: Cluster, attack: Callable[[Peers], Awaitable[None]]
) -> None:
    """[ACTOR-88] CLIENT-6: A member refuses or drops a client's value that would take too long to decode.

    The attacks put such a value in messages, queries, context, and a job's result, error and progress.
    """
    await attack(await Peers.start(cluster))


@pytest.mark.usefixtures("failing_actors")
async def test_slow_values_that_are_already_stored_stay_readable(cluster: Cluster) -> None:
    """CLIENT-6: A value that is slow to decode stays readable once stored, although no client may send it.

    Here a member sends it. It is then read from the actor's state, and the message's idempotency key still
    works.
    """
    peers = await Peers.start(cluster)
    await cluster.run_on(
        "n1", lambda member: member.ref("shelf/1", Shelf).ask(Store(SLOW), idempotency_key="key")
    )
    assert (await peers.report())["seen"] == [Store(SLOW)]
    with pytest.raises(IdempotencyKeyReusedError):
        await peers.client.ref("shelf/1", Shelf).ask(Store(1), idempotency_key="key")
