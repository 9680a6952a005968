"""A node's HTTP port, its web page in a browser, and its notifications to systemd."""

import asyncio
import gc
import json
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from http import HTTPStatus
from itertools import pairwise
from pathlib import Path
from typing import cast
from uuid import uuid4

import pytest
from playwright.async_api import Route, expect
from prometheus_client import CollectorRegistry, Counter, ProcessCollector
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.parser import text_string_to_metric_families

from casty import SystemStoppedError
from casty.cli.node import notify
from casty.metrics import Collector
from casty.monitoring import exposition, http
from casty.node.address import parse_address
from casty.runtime.registry import Registry
from casty.types import NodeHealth
from tests.cli.test_jobs import Ship, enqueue, setup
from tests.cluster.harness import cluster, durable, leader_of, node, others, within
from tests.monitoring.http_client import Stuck, get, request
from tests.network.inside import node_of
from tests.processes import nodes as processes
from tests.replicated import scripts
from tests.support.browser import page_at
from tests.support.sockets import send_reset
from tests.support.steady_loop import use_steady_wall_clock


@pytest.mark.real_time
async def test_the_port_answers_only_for_its_own_names() -> None:
    """Checking the Host header prevents DNS rebinding, while probes and Prometheus can use IP addresses and
    private names.
    """
    own = [
        "10.1.2.3:9400",
        "[::1]:9400",
        "localhost",
        "casty-0",
        "casty.default.svc:9400",
        "N1.example.org.:80",
    ]
    own += ["casty-0.casty.default.svc.cluster.local"]
    foreign = [
        "attacker.example",
        "127.0.0.1.attacker.example:9400",
        "x.svc.example",
        "n1.example.org.x.example",
    ]
    async with node(size=1, node_id="n1") as system:
        port = await system.serve_http(0, hosts=["n1.example.org"])
        for_all = await system.serve_http(0, hosts="*")
        for host in own + foreign:
            head = f"GET /status HTTP/1.1\r\nAccept: */*\r\nhOST: {host}\r\n\r\n".encode()
            assert (await request(port, head)).split()[1] == (b"200" if host in own else b"421"), host
            assert (await request(for_all, head)).split()[1] == b"200"
        assert node_of(system).refused == {"host": len(foreign)}
        twice = b"GET /status HTTP/1.1\r\nHost: localhost\r\nHost: localhost\r\n\r\n"
        assert (await request(port, twice)).split()[1] == b"400"


@pytest.mark.event_loops
async def test_a_client_may_reset_its_request_or_read_the_answer_late(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """In both cases, the transport has closed by the time that the server would next use it."""
    asked = asyncio.Event()
    may_answer = asyncio.Event()
    answered = asyncio.Event()
    body = "x" * (8 << 20)  # more than the kernel accepts in one write

    async def answer(*_: object) -> http.Answer:
        asked.set()
        await may_answer.wait()
        answered.set()
        return http.Answer(HTTPStatus.OK, body.encode())

    monkeypatch.setattr(http.HttpPort, "_answer", answer)
    async with node(size=1) as system:
        address = await system.serve_http(0)
        _, writer = await asyncio.open_connection(*address)
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        await within(asked.wait())
        send_reset(cast("asyncio.Transport", writer.transport))
        for _ in range(10):
            await asyncio.sleep(0)
        may_answer.set()
        await within(answered.wait())
        assert await get(address, "/") == (200, body)
    gc.collect()  # asyncio reports a task's exception when it frees the task
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []


@pytest.mark.event_loops
async def test_http_port_answers_from_before_startup_until_shutdown(tmp_path: Path) -> None:
    system = node(size=1, node_id="n1", persistence_dir=tmp_path)
    port = await system.serve_http(0)
    assert port.host == "127.0.0.1"
    answers = [
        (await get(port, path))[0] for path in ("/livez", "/metrics", "/status", "/", "/cluster", "/top")
    ]
    assert answers == [200, 200, 200, 200, 503, 403]
    assert await get(port, "/readyz") == (503, "it has not started yet\n")
    async with system:
        await system.wait_ready()
        assert await get(port, "/readyz?verbose") == (200, "ok\n")
        assert await get(port, "/readyz", "HEAD") == (200, "")
        assert [(await get(port, "/status", "POST"))[0], (await get(port, "/../x"))[0]] == [405, 404]
        families = {
            each.name: each for each in text_string_to_metric_families((await get(port, "/metrics"))[1])
        }
        assert families["casty_raft_has_leader"].samples[0].value == 1
        assert "n1" in json.loads((await get(port, "/cluster"))[1])["table"][1]
        release = asyncio.Event()
        stuck = await system.spawn(Stuck, name="stuck")
        for _ in range(3):
            await stuck.send(release)
        status = json.loads((await get(port, "/status"))[1])
        assert status["mailboxes"] == [{"class": f"{Stuck.__module__}.Stuck", "messages": 2}]
        ending = asyncio.create_task(system.shutdown())
        assert await get(port, "/readyz") == (503, "it is shutting down\n")
        assert await get(port, "/livez") == (200, "ok\n")
        release.set()
        await ending
    with pytest.raises(ConnectionRefusedError):
        await get(port, "/livez")
    with pytest.raises(SystemStoppedError):
        await system.serve_http(0)


@pytest.mark.real_time
async def test_bad_requests_and_idle_connections_do_not_block_health_probes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http, "CONNECTIONS_MAX", 4)
    async with node(size=1) as system:
        port = await system.serve_http("127.0.0.1:0")
        idle = [await asyncio.open_connection(*port) for _ in range(10)]
        assert (await request(port, b"x" * 100_000)).startswith(b"HTTP/1.1 414")
        for data in (b" ", b"\xff\x00", b"GET"):
            assert (await request(port, data + b"\r\n\r\n")).startswith(b"HTTP/1.1 40")
        assert await get(port, "/livez") == (200, "ok\n")
        assert await within(idle[0][0].read()) == b""
        for _, writer in idle:
            writer.close()
        with pytest.raises(OSError, match=f"cannot serve HTTP on {port}"):
            await system.serve_http(str(port))
        with pytest.raises(ValueError, match="host:port"):
            await system.serve_http("localhost")
        monkeypatch.setitem(sys.modules, "prometheus_client", None)
        monkeypatch.delitem(sys.modules, "casty.monitoring.exposition")
        status, text = await get(await system.serve_http(0), "/metrics")
        assert status == 501 and "pip install prometheus-client" in text


@pytest.mark.real_time
@pytest.mark.parametrize("path", ["/status", "/metrics", "/traffic"])
async def test_http_flood_does_not_starve_the_node(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node keeps running under a flood of HTTP requests, even if visiting all actors takes 50 ms."""
    loop = asyncio.get_running_loop()
    began: list[float] = []
    real = loop.time
    cells = Registry.cells

    def slowly(registry: Registry) -> object:
        began.append(loop.time())
        return cells(registry)

    async with node(size=1) as system:
        port = await system.serve_http(0)
        monkeypatch.setattr(Registry, "cells", slowly)
        monkeypatch.setattr(loop, "time", lambda: real() + 0.05 * len(began))
        for _ in range(2):
            answers = await asyncio.gather(*(get(port, path) for _ in range(30)))
            assert {status for status, _ in answers} == {200}
        monkeypatch.setattr(Registry, "cells", cells)
    assert 2 <= len(began) < 10
    resolution = time.get_clock_info("monotonic").resolution  # asyncio may run a timer this much too early.
    assert min(later - earlier for earlier, later in pairwise(began)) > 0.24 - resolution


@pytest.mark.real_time
@pytest.mark.parametrize("fault", ["none", "raises", "hangs", "clashes", "has no number"])
async def test_application_metrics_cannot_break_casty_metrics(
    fault: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    registry = CollectorRegistry()
    release = threading.Event()
    calls: list[None] = []

    class Faulty(exposition.BaseCollector):
        def collect(self) -> Iterator[Metric]:
            calls.append(None)
            if fault == "raises":
                raise SystemExit
            if fault == "hangs":
                release.wait()
            if fault == "clashes":
                yield GaugeMetricFamily("casty_raft_has_leader", "", 7)
                yield GaugeMetricFamily("orders_total", "", 7)
            if fault == "has no number":
                yield GaugeMetricFamily("text", "", "text")  # the fault

    monkeypatch.setattr(exposition, "REGISTRY", registry)
    monkeypatch.setattr(exposition, "COLLECT_SECONDS", 0.2 if fault == "hangs" else 60)
    async with node(size=1) as system:
        await system.wait_ready()
        port = await system.serve_http(0)
        Counter("orders", "Orders.", registry=registry).inc(3)
        ProcessCollector(registry=registry)
        registry.register(Faulty())
        registry.register(Collector(system))
        try:
            answers = [await get(port, "/metrics") for _ in range(2)]
        finally:
            release.set()
    for status, text in answers:
        names = [line.split()[2] for line in text.splitlines() if line.startswith("# TYPE")]
        assert (status, len(names)) == (200, len(set(names)))
        assert "\ncasty_raft_has_leader 1.0\n" in text
        assert "\norders_total 3.0\n" in text or fault == "hangs"
    assert len(calls) <= 1 if fault == "hangs" else len(calls) == 2
    assert ("missing application metrics" in caplog.text) == (fault not in ("none", "clashes"))


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_status_page_shows_live_cluster_state(tmp_path: Path) -> None:
    use_steady_wall_clock()
    async with cluster(each=durable(tmp_path)) as systems:
        for each in systems:
            setup(each)
            scripts.setup(each)
        leader = await leader_of(systems)
        await enqueue(leader, 1, Ship(), Ship())
        system = others(systems, leader)[0]
        release = asyncio.Event()
        name = "<img src=x onerror=alert(1)>"
        await leader.ref(f"it/{name}", scripts.Scripted).ask(scripts.note(bytes(5000)))
        async with page_at(f"http://{await system.serve_http(0, browse=True)}/") as page:
            await expect(page.locator("#health")).to_have_text("ready")
            await expect(page.locator("#summary")).to_contain_text("3 of 3 voters")
            await expect(page.locator("#attention")).to_be_hidden()
            await expect(page.locator("#waiting-graph .value")).to_have_text("2")
            stuck = await system.spawn(Stuck, name=name)
            for _ in range(5):
                await stuck.send(release)
            await leader.shutdown()
            await expect(page.locator("#members tr.bad")).to_contain_text(
                f"{leader.node_id}voterdoes not answer"
            )
            await expect(page.locator(".alert")).to_have_text(
                [re.compile(f"^{leader.node_id} does not answer")]
            )
            await expect(page.locator("#events")).to_contain_text(f"{leader.node_id} disconnected")
            await expect(page.locator("#mailboxes")).to_contain_text(name)
            await expect(page.locator("#actors")).to_contain_text("Stuck")
            await expect(page.locator("#jobs")).to_contain_text("shop:Ship200")
            await expect(page.locator("#largest")).to_contain_text(f"it/{name}", timeout=30_000)
            await system.ref(f"it/{name}", scripts.Scripted).ask(scripts.COUNT)
            await expect(page.locator("#busiest")).to_contain_text(f"it/{name}", timeout=30_000)
            await page.screenshot(path=tmp_path / "page.png", full_page=True)
            await page.set_viewport_size({"width": 380, "height": 700})
            assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth")
            release.set()
            await system.shutdown()
            await expect(page.locator("#health")).to_contain_text("does not answer")


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_status_page_says_that_the_members_are_loading(tmp_path: Path) -> None:
    """The report on the cluster can take seconds, because it waits for members that do not answer."""
    may_answer = asyncio.Event()

    async def delay(route: Route) -> None:
        await may_answer.wait()
        await route.continue_()

    async with node(size=1, node_id="n1") as system:
        url = f"http://{await system.serve_http(0)}/"
        async with page_at(url) as page:
            await page.route(f"{url}cluster", delay)
            await page.reload()
            await expect(page.locator("#health")).to_have_text("ready")
            await expect(page.locator("#members")).to_have_text("Loading…")
            await expect(page.locator("#jobs")).to_have_text("Loading…")
            await page.screenshot(path=tmp_path / "loading.png")
            may_answer.set()
            await expect(page.locator("#members table")).to_contain_text("n1")
            await expect(page.locator("#overview")).not_to_contain_text("Loading…")
            await page.unroute_all(behavior="ignoreErrors")


async def test_a_node_that_is_not_live_does_not_feed_the_watchdog(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[str] = []
    monkeypatch.setattr(notify, "notify", told.append)
    health = NodeHealth(False, False, "no\ndisk")
    reporting = asyncio.create_task(notify.report_to_systemd(lambda: health, lambda seconds: False))
    await asyncio.sleep(0)
    reporting.cancel()
    await asyncio.wait([reporting])
    assert told == ["READY=1", "STATUS=not ready: no disk", "STOPPING=1"]


@pytest.mark.extended
@pytest.mark.processes
async def test_casty_node_serves_http_and_tells_systemd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = f"/tmp/casty-{uuid4().hex}"  # the path of a socket must be short
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(path)
        systemd.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", path)
        monkeypatch.setenv("WATCHDOG_USEC", "100000")

        async def hear(wanted: bytes) -> None:
            while await within(asyncio.get_running_loop().sock_recv(systemd, 4096)) != wanted:
                pass

        try:
            async with processes.node(tmp_path, "--expected-cluster-size", "1", "--http", "0") as process:
                await hear(b"READY=1")
                await hear(b"STATUS=ready\nWATCHDOG=1")
                port = parse_address(process.log.partition("http://")[2].partition("/")[0])
                assert await get(port, "/readyz") == (200, "ok\n")
                assert (await get(port, "/browse?view=actors"))[0] == 403
                process.signal(signal.SIGTERM)
                await hear(b"STOPPING=1")
                assert await process.wait() == 0
        finally:
            Path(path).unlink()  # noqa: ASYNC240
