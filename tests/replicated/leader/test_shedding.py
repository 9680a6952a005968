"""Load shedding (ACTOR-99, SESSION-11), with a leader whose work takes virtual time."""

import asyncio
import re
from typing import Any

import pytest

from casty import Client, OverloadedError
from casty.replicated.client import session
from casty.replicated.protocol.handles import running
from casty.testing import Cluster
from tests.network.inside import node_of
from tests.replicated.inside import host_of
from tests.replicated.scripts import ADD, COUNT, Context, Script, Scripted, do, read

BURST = 80
"""The number of calls in a burst, which is 1.6 s of work."""


@pytest.fixture
async def work(cluster: Cluster, client: Client) -> Script:
    """Return a script that keeps the leader busy for 20 ms and, unless it is a query, increments the count."""
    leader = cluster.computers.programs[host_of(cluster, await cluster.leader())]

    def script(actor: Scripted, ctx: Context) -> None:
        leader.process.loop.work(0.02)
        if not running("the script").is_read_only:
            actor.value = (actor.value or 0) + 1

    return script


def burst(client: Client, message: object, timeout: float | None) -> asyncio.Future[list[Any]]:
    calls = [client.ref("it").ask(message, timeout=timeout) for _ in range(BURST)]
    return asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["message", "query"])
async def test_late_calls_are_shed_and_counted(
    cluster: Cluster, client: Client, work: Script, kind: str
) -> None:
    """[ACTOR-99]"""
    message = do(work) if kind == "message" else read(work)
    outcomes = await burst(client, message, 1)
    answered = outcomes.count(None)
    assert answered >= 30
    assert {type(each) for each in outcomes[answered:]} == {OverloadedError}
    assert await client.ref("it").ask(COUNT) == (answered if kind == "message" else 0)
    leader = cluster.systems[await cluster.leader()]
    assert node_of(leader).refused["shed"] == BURST - answered


@pytest.mark.extended
async def test_the_warning_says_how_long_a_shed_message_has_waited(
    client: Client, work: Script, caplog: pytest.LogCaptureFixture
) -> None:
    await burst(client, do(work), 1)
    [waited] = re.findall(r"rejected a message that had waited for ([\d.]+) s", caplog.text)
    assert 0.7 <= float(waited) < 1


@pytest.mark.extended
@pytest.mark.parametrize("timeout", [3, None])
async def test_a_burst_with_a_long_timeout_succeeds(
    client: Client, work: Script, timeout: float | None
) -> None:
    assert await burst(client, do(work), timeout) == [None] * BURST


@pytest.mark.extended
async def test_calls_behind_a_full_window_are_shed_locally(
    client: Client, work: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "SENT_MAX", 5)
    outcomes = await burst(client, do(work), 1)
    assert {type(each) for each in outcomes if each is not None} == {OverloadedError}
    assert "was not sent" in str(outcomes[-1])
    assert await client.ref("it").ask(COUNT) == outcomes.count(None)


@pytest.mark.extended
async def test_queries_queued_behind_messages_are_shed_before_their_timeout(
    client: Client, work: Script
) -> None:
    loop = asyncio.get_running_loop()
    started = loop.time()
    bursts = await asyncio.gather(burst(client, do(work), 1), burst(client, read(work), 1))
    outcomes = bursts[1]
    assert outcomes[0] is None
    assert {type(each) for each in outcomes if each is not None} == {OverloadedError}
    assert loop.time() - started < 0.93


@pytest.mark.extended
async def test_a_late_retry_gets_the_original_reply(client: Client, work: Script) -> None:
    actor = client.ref("it")
    assert await actor.ask(ADD, idempotency_key="k") == 1
    outcomes, reply = await asyncio.gather(
        burst(client, do(work), 1), actor.ask(ADD, idempotency_key="k", timeout=1)
    )
    assert isinstance(outcomes[-1], OverloadedError)
    assert reply == 1


@pytest.mark.extended
async def test_a_shed_send_is_logged_as_lost(
    client: Client, work: Script, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("casty.replicated.client.refs.SEND_SECONDS", 1)
    for _ in range(BURST):
        await client.ref("it").send(do(work))
    handled = await client.ref("it").ask(COUNT)
    assert caplog.text.count("is lost: OverloadedError") == BURST - handled > 0


@pytest.mark.extended
async def test_waiting_for_a_new_leader_is_not_overload(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Calls that wait through an election succeed instead of being shed with `OverloadedError`."""
    monkeypatch.setattr("casty.replicated.protocol.shedding.RESERVE_SHARE", 0.99)
    monkeypatch.setattr("casty.replicated.protocol.shedding.RESERVE_SECONDS_MAX", 30)
    monkeypatch.setattr(session, "SENT_MAX", 2)
    actor = client.ref("it")
    await actor.ask(ADD, timeout=30)
    await cluster.kill(await cluster.leader())
    assert await asyncio.gather(*(actor.ask(ADD, timeout=30) for _ in range(4))) == [2, 3, 4, 5]
