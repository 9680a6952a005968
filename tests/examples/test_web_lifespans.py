"""Tests that the manual's web applications can start repeatedly in one process, as a user's tests need.

Not covered here are the Flask example, which has no ASGI lifespan, the applications of the web guide (see
`tests/project/test_services_page.py`), and `rooms_web.py` (see `test_rooms.py`).
"""

import asyncio
import importlib
import re
import runpy
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import uvicorn

import casty
import shop
import tickets
from tests.cluster.harness import free_port
from tests.examples.pages import EXAMPLES
from tests.examples.test_embedded_guide import AS_CLIENT, CODE, LIKES, WEB, WITHOUT_PORT

pytestmark = pytest.mark.extended

# For each example, the method, path and JSON body of a request that calls a replicated actor.
REQUESTS: dict[str, tuple[str, str, object]] = {
    "assistant_web.py": ("POST", "/conversations/acme/first/turns", {"prompt": "Hello"}),
    "shop_web.py": ("GET", "/customers/ann/orders", None),
    "tickets_web.py": ("POST", "/seats/1/hold?customer=ann", None),
}


@asynccontextmanager
async def serving(app: Any) -> AsyncIterator[str]:
    """Run the application in a new thread and event loop, as Starlette's `TestClient` does. Yield its URL."""
    server = uvicorn.Server(uvicorn.Config(app, lifespan="on", log_config=None, ws="none"))
    listener = socket.create_server(("127.0.0.1", 0))
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"

    def serve() -> None:
        with listener:  # If startup fails, closing the socket fails the waiting request.
            try:
                server.run([listener])
            except SystemExit as error:
                raise AssertionError("the application failed to start; see the captured log") from error

    running = asyncio.create_task(asyncio.to_thread(serve))
    try:
        yield url
    finally:
        server.should_exit = True
        await running


async def request_after_each_of_two_starts(file: Path, method: str, path: str, body: object) -> list[object]:
    """Import the application once, start it twice, and return the two responses, which must be successes."""
    app = runpy.run_path(str(file))["app"]
    responses: list[object] = []
    for _ in range(2):
        async with (
            serving(app) as url,
            aiohttp.request(method, url + path, json=body, raise_for_status=True) as response,
        ):
            responses.append(await response.json())
    return responses


@pytest.mark.real_time
@pytest.mark.parametrize("name", sorted({path.name for path in EXAMPLES.glob("*_web.py")} - {"rooms_web.py"}))
async def test_example_starts_twice(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def setup(system: casty.DistributedActorSystem) -> None:
        shop.setup(system)
        tickets.setup(system)

    monkeypatch.chdir(tmp_path)
    async with casty.embedded("cluster", setup, port=0) as system:
        monkeypatch.setenv("CASTY_SEEDS", str(system.listen))
        await request_after_each_of_two_starts(EXAMPLES / name, *REQUESTS[name])


@pytest.mark.real_time
async def test_embedded_guide_starts_twice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The web application in the guide to embedded mode can start twice in one process, and keeps its data.

    So can the variant that connects to a separate node as a client.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "likes.py").write_text(LIKES)
    (tmp_path / "backups").mkdir()
    web = tmp_path / "web.py"
    web.write_text(WEB)
    assert await request_after_each_of_two_starts(web, "POST", "/posts/1/likes", None) == [1, 2]

    async with casty.embedded("data", importlib.import_module("likes").setup, port=0) as system:
        connect = re.sub(r"127\.0\.0\.1:\d+", str(system.listen), AS_CLIENT)
        web.write_text(WEB.replace(WITHOUT_PORT, connect))
        assert await request_after_each_of_two_starts(web, "POST", "/posts/1/likes", None) == [3, 4]


@pytest.mark.real_time
async def test_three_web_servers_form_a_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the guide's lifespan for a member, a like on one server counts on the others."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "likes.py").write_text(LIKES)
    lifespan = re.sub(r"800\d", lambda _: str(free_port()), CODE["member"])
    web = tmp_path / "web.py"
    web.write_text(WEB[: WEB.index("@asynccontextmanager")] + lifespan + "\n" + WEB[WEB.index("app = ") :])
    async with AsyncExitStack() as stack:
        urls: list[str] = []
        for node in ("n1", "n2", "n3"):
            monkeypatch.setenv("NODE", node)
            urls.append(await stack.enter_async_context(serving(runpy.run_path(str(web))["app"])))
        for count, url in enumerate(urls, 1):
            async with aiohttp.request("POST", f"{url}/posts/1/likes", raise_for_status=True) as response:
                assert await response.json() == count
