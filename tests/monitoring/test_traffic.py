"""MONITOR-1: any member's web page shows the traffic of the whole cluster."""

import asyncio
import json
import math
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from playwright.async_api import Route, expect

from casty import Actor, ActorFailedError, Context, DistributedActorSystem
from casty.cluster import monitor
from casty.cluster.system import parts_of
from casty.cluster.traffic import CLASS_FIELDS, CLASSES_MAX, LABEL_MAX
from casty.monitoring.traffic import cluster_traffic, parse_traffic
from tests.cli.test_jobs import Ship, enqueue, setup
from tests.cluster.harness import client, cluster, leader_of, meshed, others
from tests.monitoring.test_failures import FAIL, IT
from tests.replicated import scripts
from tests.support.browser import page_at

VALID = {"boot": bytes(16), "time": 1.0, "messages": 1, "failures": 0, "commits": 0, "commit_seconds": 0.0}


class Room(Actor[str]):
    def __init__(self, key: str, lease: object) -> None:
        pass

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        if msg != "hello":
            raise ValueError(msg)
        ctx.reply(msg)


async def traffic_at(system: DistributedActorSystem) -> dict[str, Any]:
    return await cluster_traffic(parts_of(system))


@pytest.mark.extended
async def test_a_follower_counts_the_traffic_of_members_and_hosts_that_have_no_http_port() -> None:
    """MONITOR-1: A follower's traffic report has the counters of the leader and of a non-member host.

    It lists a stopped member as missing, and contains no actor keys.
    """
    async with cluster() as systems, client(systems[0], node_id="host") as host:
        for system in systems:
            setup(system)
            scripts.setup(system)
        host.distribute("room", Room)
        await meshed(host, *systems)
        leader = await leader_of(systems)
        follower, other = others(systems, leader)
        await host.ref("room/1", Room).ask("hello")
        before = await traffic_at(follower)

        await host.ref("room/1", Room).ask("hello")
        for message in (scripts.ADD, scripts.ADD, FAIL):
            with suppress(ActorFailedError):
                await follower.ref("it/ann", scripts.Scripted).ask(message)
        await enqueue(follower, 1, Ship(), Ship())
        await other.shutdown()
        await asyncio.sleep(1)  # The follower counts the jobs in its own store, once it has applied them.
        traffic = await traffic_at(follower)

        nodes = traffic["nodes"]
        counted = nodes[leader.node_id]
        assert (counted["classes"][IT]["messages"], counted["failures"]) == (3, 1)
        assert counted["commits"] > 0
        assert counted["boot"] == before["nodes"][leader.node_id]["boot"]
        assert nodes["host"]["messages"] == 1
        assert sum(node["classes"].get(IT, {}).get("actors", 0) for node in nodes.values()) == 1
        assert (traffic["waiting_jobs"], traffic["missing"]) == (2, [other.node_id])
        assert "it/ann" not in repr(traffic)
        assert (await traffic_at(host))["waiting_jobs"] is None  # it does not know, so 0 would be wrong


@pytest.mark.parametrize(
    "reply",
    [
        None,
        [VALID],
        VALID | {"boot": "text"},
        VALID | {"messages": math.nan},
        VALID | {"time": math.inf},
        VALID | {"failures": -1},
        VALID | {"commits": "many"},
        VALID | {"classes": {1: {}}},
        VALID | {"classes": {"Room": []}},
    ],
)
async def test_a_malformed_reply_counts_as_no_answer(reply: object, monkeypatch: pytest.MonkeyPatch) -> None:
    """MONITOR-1: A member that sends invalid traffic counters is listed as missing in the report."""
    monkeypatch.setattr(monitor, "read_traffic", lambda host, stored: reply)
    async with cluster(2) as (n1, _):
        assert (await traffic_at(n1))["missing"] == ["n2"]


def test_an_oversized_reply_is_truncated() -> None:
    statistics = dict.fromkeys(CLASS_FIELDS, 1) | {"unknown": "text"}
    classes = {f"{number}{'x' * 1000}": statistics for number in range(1000)}
    parsed = parse_traffic(VALID | {"classes": classes, "unknown": "text"})
    assert len(parsed["classes"]) == CLASSES_MAX
    assert max(len(label.encode()) for label in parsed["classes"]) == LABEL_MAX
    assert "unknown" not in json.dumps(parsed, default=bytes.hex)


def reading(boot: str, time: float, messages: int) -> dict[str, Any]:
    """Return one node's fake traffic counters, in which every tenth message failed and each commit took 4 ms.

    `boot` identifies the run of the node's process, so a new value means a restart.
    """
    counters = {"messages": messages, "failures": messages / 10, "commits": messages}
    return {"boot": boot, "time": time, **counters, "commit_seconds": messages * 0.004, "classes": {}}


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_graphs_have_no_spike_and_forget_old_points() -> None:
    """The web page's traffic graphs show no false spike after a restart or a change of leader, and drop old
    points.
    """
    responses = asyncio.Queue[dict[str, Any]]()

    async def respond(route: Route) -> None:
        await route.fulfill(json=await responses.get())

    async with cluster(1) as (system,), page_at(f"http://{await system.serve_http(0)}/") as page:

        async def report(waiting_jobs: int, **nodes: dict[str, Any]) -> None:
            responses.put_nowait({"nodes": nodes, "missing": [], "waiting_jobs": waiting_jobs})
            await expect(page.locator("#waiting-graph .value")).to_have_text(str(waiting_jobs))

        await page.route("**/traffic", respond)
        await page.reload()
        await report(4, n1=reading("a", 10, 5000))
        await report(3, n1=reading("a", 12, 5100))
        await expect(page.locator("#graphs .value")).to_have_text(["50", "5", "4 ms", "3"])
        await report(2, n1=reading("b", 13, 7000), n2=reading("c", 90, 80_000))
        await report(1, n1=reading("b", 14, 0), n2=reading("c", 91, 80_020))
        await expect(page.locator("#graphs .value")).to_have_text(["20", "2", "4 ms", "1"])
        await expect(page.locator("#graphs .peak")).to_have_text(["peak 50", "peak 5", "peak 4 ms", "peak 4"])

        await page.clock.set_fixed_time(datetime.now(UTC) + timedelta(minutes=6))
        await report(0, n2=reading("c", 92, 80_030))
        await expect(page.locator("#graphs .peak")).to_have_text(["peak 10", "peak 1", "peak 4 ms", "peak 0"])
        responses.put_nowait({"nodes": {}, "missing": [], "waiting_jobs": 0})
        await page.unroute_all(behavior="ignoreErrors")
