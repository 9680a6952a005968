"""The code of the guides about services runs, with the real web frameworks, and does what they say."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from hashlib import pbkdf2_hmac
from threading import Thread
from types import SimpleNamespace
from typing import Any

import pytest

from casty import Actor, ActorSystem, Context, Mailbox, MailboxFullError, Request
from tests.project.documents import GUIDE, blocks, namespace
from tests.support import DOCS

TESTS: dict[str, Callable[[], Awaitable[None]]] = {}


def code(name: str, **more: object) -> dict[str, Any]:
    """Run a code block and return its globals. `more` supplies names from the reader's program."""
    return namespace(blocks(GUIDE)[name][0], **more)


def of_block(test: Callable[[], Awaitable[None]]) -> Callable[[], Awaitable[None]]:
    TESTS[test.__name__] = test
    return test


@of_block
async def overload() -> None:
    """Check that a full mailbox refuses the order after 100 waiting ones, and keeps the last ten prices."""
    go, shown = asyncio.Event(), list[float]()

    async def store(msg: str) -> str:
        await go.wait()
        return msg

    async def show(price: float) -> None:
        shown.append(price)
        await go.wait()

    names = code("overload", store=store, show=show)
    async with ActorSystem() as system:
        orders = await system.spawn(names["Orders"])
        asked = [asyncio.create_task(orders.ask(str(at))) for at in range(102)]
        (refused,) = (await asyncio.wait(asked, return_when=asyncio.FIRST_COMPLETED))[0]
        assert isinstance(refused.exception(), MailboxFullError)
        prices = await system.spawn(names["Prices"])
        for price in range(50):
            await prices.send(price)
        go.set()
        await asyncio.wait(asked)
        await system.stop(prices)
        assert shown == [0, *range(40, 50)]


@of_block
async def blocking() -> None:
    names = code("blocking")
    async with ActorSystem() as system:
        page = DOCS / "index.md"
        assert await (await system.spawn(names["Reports"])).ask(page) == page.read_text()
        hashed = await (await system.spawn(names["Passwords"])).ask("secret", timeout=100)
        assert hashed == pbkdf2_hmac("sha256", b"secret", b"salt", 100_000)


@of_block
async def from_thread() -> None:
    """Check that a thread's readings arrive in order, although the actor stops while the thread is sending."""
    readings = [float(celsius) for celsius in range(200)]
    shown: list[float] = []

    class Display(Actor[float]):
        mailbox = Mailbox(2)

        async def receive(self, msg: float, ctx: Context[float]) -> None:
            await asyncio.sleep(0)
            shown.append(msg)

    def subscribe(topic: str, callback: Callable[[float], None]) -> SimpleNamespace:
        def publish() -> None:
            for celsius in readings:
                callback(celsius)

        publisher = Thread(target=publish)
        publisher.start()
        return SimpleNamespace(close=publisher.join)

    names = code("from_thread", subscribe=subscribe)
    names["Thermometer"].stop_timeout = None
    async with ActorSystem(shutdown_timeout=None) as system:
        await system.spawn(names["Thermometer"], await system.spawn(Display))
    assert shown == readings


@of_block
async def context() -> None:
    """Check that a line logged by an actor carries the id of the request."""

    class Logging(Actor[str]):
        async def receive(self, msg: str, ctx: Context[str]) -> None:
            logging.getLogger("shop").warning(msg)
            ctx.reply(None)

    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(f"{vars(record)['request_id']}: {record.getMessage()}")
    names = code("context")
    handler.addFilter(names["AddRequestId"]())
    logging.getLogger("shop").addHandler(handler)
    try:
        async with names["create_system"]() as system:
            actor = await system.spawn(Logging)
            names["request_id"].set("4bf9")
            await actor.ask("sold out")
    finally:
        logging.getLogger("shop").removeHandler(handler)
    assert lines == ["4bf9: sold out"]


@dataclass(frozen=True)
class Add(Request[int]):
    amount: int


class Counter(Actor[Add]):
    """The counter actor that the web application uses."""

    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: Add, ctx: Context[Add]) -> None:
        self.total += msg.amount
        ctx.reply(self.total)


@of_block
async def starlette() -> None:
    """Start the Starlette application twice, as a user's tests would."""
    app = code("starlette", Add=Add, Counter=Counter)["app"]
    for _ in range(2):
        await serve_asgi(app)


async def serve_asgi(app: Any) -> None:
    """Run the application's lifespan as a server does, and check its responses during and after it."""
    received, sent = asyncio.Queue[dict[str, Any]](), asyncio.Queue[dict[str, Any]]()
    state: dict[str, Any] = {}
    scope: dict[str, Any] = {"type": "lifespan", "asgi": {"version": "3.0"}, "state": state}
    server = asyncio.create_task(app(scope, received.get, sent.put))
    await received.put({"type": "lifespan.startup"})
    assert (await sent.get())["type"] == "lifespan.startup.complete"

    async def post() -> tuple[int, bytes]:
        answer = asyncio.Queue[dict[str, Any]]()
        body = asyncio.Queue[dict[str, Any]]()
        body.put_nowait({"type": "http.request", "body": b"", "more_body": False})
        request = {"type": "http", "method": "POST", "path": "/count", "headers": [], "query_string": b""}
        await app(request | {"state": state.copy()}, body.get, answer.put)
        return (await answer.get())["status"], (await answer.get())["body"]

    assert [await post() for _ in range(2)] == [(200, b"1"), (200, b"2")]
    await received.put({"type": "lifespan.shutdown"})
    assert (await sent.get())["type"] == "lifespan.shutdown.complete"
    await server
    assert (await post())[0] == 503


@pytest.mark.real_time
@pytest.mark.parametrize("name", TESTS)
async def test_the_code_does_what_the_page_says(name: str) -> None:
    """Each code block in the guides is executed, and what it defines is exercised."""
    async with asyncio.timeout(120):
        await TESTS[name]()
