"""Tests that a node's HTTP endpoints reveal actor keys only with `serve_http(browse=True)`.

They also show that no other site can put the dashboard in a frame.
"""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import expect

from casty import CommitUncertainError, DistributedActorSystem, ReplicatedActor, ReplicatedContext, StorageError
from casty.monitoring.redaction import redact_status
from casty.monitoring.report import HIDDEN
from tests.cluster.harness import BOUND, node, until
from tests.monitoring.http_client import Stuck, get, request
from tests.monitoring.redaction import KEY, PATHS, assert_key_needs_browsing, paths_with_key
from tests.network.inside import node_of
from tests.raft_host.inside import raft_host_of
from tests.replicated.inside import engine_of
from tests.support.browser import page_at


class User(ReplicatedActor[str]):
    def __init__(self) -> None:
        self.name = ""

    async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
        self.name = msg


class NextUser(ReplicatedActor[str]):
    """A later version of `User` that cannot read the state that `User` stored."""

    __qualname__ = User.__qualname__

    def __init__(self) -> None:
        self.other = 0

    async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
        pass


def member(directory: Path, actor_class: type[ReplicatedActor[Any]]) -> DistributedActorSystem:
    system = node(size=1, node_id="n1", persistence_dir=directory)
    system.replicate("user", actor_class)
    return system


@pytest.mark.real_time
async def test_rankings_and_mailboxes_show_keys_only_with_browsing_on(tmp_path: Path) -> None:
    async with member(tmp_path, User) as system:
        await system.ref(f"user/{KEY}", User).ask("Ann", timeout=BOUND)
        release = asyncio.Event()
        stuck = await system.spawn(Stuck, name=f"session-{KEY}")
        for _ in range(3):
            await stuck.send(release)
        await assert_key_needs_browsing(system, {"/top", "/status", "/browse"})
        release.set()


@pytest.mark.real_time
async def test_unreadable_actors_are_named_only_with_browsing_on(tmp_path: Path) -> None:
    async with member(tmp_path, User) as system:
        await system.ref(f"user/{KEY}", User).ask("Ann", timeout=BOUND)
    async with member(tmp_path, NextUser) as system:
        await until(lambda: engine_of(system).check.status()["findings"])
        await assert_key_needs_browsing(system, {"/status", "/cluster"})
        _, body = await get(await system.serve_http(0), "/cluster")
        assert "1 of the actors of 'user'" in body


@pytest.mark.real_time
async def test_the_error_that_stopped_a_node_is_shown_only_with_browsing_on(tmp_path: Path) -> None:
    paths: list[set[str]] = []
    with contextlib.suppress(StorageError):  # the block raises the node's failure at its end
        async with member(tmp_path, User) as system:
            await system.wait_ready(BOUND)
            ports = [await system.serve_http(0, browse=browse) for browse in (True, False)]
            node_of(system).failure.set_error(StorageError(f"cannot read user/{KEY}"))
            with contextlib.suppress(asyncio.CancelledError):  # a failure cancels the node's block
                await asyncio.Event().wait()
            paths = [await paths_with_key(port) for port in ports]
    assert paths[0] >= {"/livez", "/readyz", "/status"}
    assert paths[1] == set()


@pytest.mark.real_time
async def test_a_snapshot_error_is_shown_only_with_browsing_on(tmp_path: Path) -> None:
    async with member(tmp_path, User) as system:
        await system.wait_ready(BOUND)
        raft_host_of(system).applier.snapshotter.failure = repr(KeyError(KEY))
        await assert_key_needs_browsing(system, {"/status", "/cluster"})


async def halt(system: DistributedActorSystem, text: str) -> None:
    """Halt the apply callback of a single member with an exception that quotes `text`."""
    system.set_apply_callback({}.__getitem__)
    await system.wait_ready(BOUND)
    with pytest.raises(CommitUncertainError):
        await system.append_command(text)


@pytest.mark.extended
@pytest.mark.real_time
async def test_the_exception_that_halted_a_member_is_shown_only_with_browsing_on(tmp_path: Path) -> None:
    async with member(tmp_path, User) as system:
        await halt(system, KEY)
        await assert_key_needs_browsing(system, {"/readyz", "/status", "/cluster"})
        port = await system.serve_http(0)
        assert [(await get(port, path))[0] for path in ("/livez", "/readyz")] == [200, 503]


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_the_page_shows_the_exception_of_a_halted_member_as_text(tmp_path: Path) -> None:
    async with member(tmp_path, User) as system:
        await halt(system, "<b>bold</b>")
        async with page_at(f"http://{await system.serve_http(0, browse=True)}/") as page:
            await expect(page.locator("#alerts")).to_contain_text("KeyError('<b>bold</b>')")
            await expect(page.locator("#alerts")).to_contain_text("--skip-entries")


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_the_page_keeps_a_long_reason_out_of_its_badge_and_wraps_it(tmp_path: Path) -> None:
    async with member(tmp_path, User) as system:
        await halt(system, "k" * 1000)
        async with page_at(f"http://{await system.serve_http(0, browse=True)}/") as page:
            await page.set_viewport_size({"width": 400, "height": 800})
            await expect(page.locator("#health")).to_have_text("not ready: it cannot apply the log")
            await expect(page.locator("#alerts")).to_contain_text("k" * 1000)
            assert await page.evaluate("document.documentElement.scrollWidth") <= 400


def test_redaction_hides_text_in_unknown_status_fields() -> None:
    status: Any = {"node": "n1", "new": [{"node": KEY, "count": 1, "error": ""}]}
    assert dict(redact_status(status)) == {"node": "n1", "new": [{"node": HIDDEN, "count": 1, "error": ""}]}


@pytest.mark.real_time
async def test_no_response_may_be_framed() -> None:
    async with node(size=1, node_id="n1") as system:
        port = await system.serve_http(0)
        for path in (*PATHS, "/missing"):
            head = await request(port, f"HEAD {path} HTTP/1.1\r\n\r\n".encode())
            assert b"frame-ancestors 'none'" in head
            assert b"\r\nX-Frame-Options: DENY\r\n" in head


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_the_page_says_why_it_shows_no_rankings(tmp_path: Path) -> None:
    async with member(tmp_path, User) as system, page_at(f"http://{await system.serve_http(0)}/") as page:
        await expect(page.locator("#largest")).to_contain_text("Hidden while browsing is off")
