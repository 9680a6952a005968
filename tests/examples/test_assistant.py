"""The assistant example: its actor and handlers in virtual time, and the whole service in a browser."""

import asyncio
import json
import signal
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, cast

import aiohttp
import pytest
from playwright.async_api import Locator, expect

from assistant import Busy, CallModel, Conversation, Message, Prompt, SendWebhook, Stop, Transcript, Turn, setup
from assistant_fakes import ANSWER, STORY
from assistant_handlers import Handlers
from casty import DistributedActorSystem, ReplicatedRef
from casty.testing import Cluster
from tests.examples.pages import commands_of
from tests.examples.terminal import started
from tests.support.browser import page_at

RETRY_AFTER_SECONDS = 3
ALPHABET = "abcdefghijklmnopqrstuvwxyz"


@dataclass
class Exchange:
    """A recorded HTTP request and its response, which echoes the prompt at one character per second."""

    body: dict[str, Any]
    request_headers: dict[str, str]
    time: float
    status: int
    headers: dict[str, str]
    is_open: bool = True

    def raise_for_status(self) -> None:
        if self.status != 200:
            raise aiohttp.ClientError(self.status)

    @property
    async def content(self) -> AsyncIterator[str]:
        for character in self.body["prompt"].removeprefix(self.body["prefix"]):
            yield json.dumps(character)
            await asyncio.sleep(1)


class Session:
    """A replacement for `aiohttp.ClientSession`, because virtual time has no sockets."""

    def __init__(self) -> None:
        self.exchanges: dict[str, list[Exchange]] = {"/completions": [], "/webhooks": []}
        self.next_statuses: dict[str, list[int]] = {}

    @asynccontextmanager
    async def post(
        self, path: str, json: dict[str, Any], headers: dict[str, str] | None = None
    ) -> AsyncGenerator[Exchange]:
        statuses = self.next_statuses.get(path) or [200]
        now = asyncio.get_running_loop().time()
        exchange = Exchange(
            json, headers or {}, now, statuses.pop(0), {"Retry-After": str(RETRY_AFTER_SECONDS)}
        )
        self.exchanges[path].append(exchange)
        try:
            yield exchange
        finally:
            exchange.is_open = False


@pytest.fixture
def session() -> Session:
    return Session()


@pytest.fixture
async def system(cluster: Cluster, session: Session) -> DistributedActorSystem:
    def setup_with_workers(node: DistributedActorSystem) -> None:
        setup(node)
        handlers = Handlers(cast("aiohttp.ClientSession", session))
        node.worker(CallModel, handlers.call_model, concurrency=50)
        node.worker(SendWebhook, handlers.send_webhook)

    return await cluster.start(1, setup_with_workers)


async def wait_for_outcome(chat: ReplicatedRef[Message]) -> Turn:
    async with asyncio.timeout(60), aclosing(chat.observe(Transcript())) as transcripts:
        while True:
            turns = await anext(transcripts)
            if turns[-1].status != "pending":
                return turns[-1]


async def test_stop_closes_the_request_and_keeps_the_streamed_text(
    system: DistributedActorSystem, session: Session
) -> None:
    """[ACTOR-102] [ACTOR-103]"""
    chat = system.ref("conversation/acme/chat", Conversation)
    number = await chat.ask(Prompt(ALPHABET))
    await asyncio.sleep(1.6)
    assert await chat.ask(Transcript()) == [Turn(1, ALPHABET, "ab")]
    with pytest.raises(Busy):
        await chat.ask(Prompt("too early"))

    await chat.ask(Stop(number))
    turn = await wait_for_outcome(chat)
    assert turn.status == "stopped"
    assert turn.answer in ("ab", "abc", "abcd")
    assert [call.is_open for call in session.exchanges["/completions"]] == [False]

    await chat.ask(Prompt("next"))
    await chat.ask(Stop(number))  # A delayed duplicate.
    assert await wait_for_outcome(chat) == Turn(2, "next", "next", "completed")


async def test_retry_after_is_honored_without_using_up_attempts(
    system: DistributedActorSystem, session: Session
) -> None:
    session.next_statuses["/completions"] = [429] * 5
    chat = system.ref("conversation/acme/chat", Conversation)
    await chat.ask(Prompt("a"))
    assert await wait_for_outcome(chat) == Turn(1, "a", "a", "completed")
    for earlier, later in pairwise(session.exchanges["/completions"]):
        assert later.time - earlier.time == pytest.approx(RETRY_AFTER_SECONDS, abs=0.2)


async def test_provider_outage_fails_the_turn(system: DistributedActorSystem, session: Session) -> None:
    session.next_statuses["/completions"] = [500] * 5
    chat = system.ref("conversation/acme/chat", Conversation)
    await chat.ask(Prompt("a"))
    assert await wait_for_outcome(chat) == Turn(1, "a", "", "failed")


async def test_backlog_delays_only_its_own_tenant(system: DistributedActorSystem, session: Session) -> None:
    """[ACTOR-100]"""
    for number in range(5):
        await system.ref(f"conversation/acme/{number}", Conversation).ask(Prompt("acme"))
    chat = system.ref("conversation/globex/chat", Conversation)
    await chat.ask(Prompt("g"))
    await wait_for_outcome(chat)
    assert [call.body["prompt"] for call in session.exchanges["/completions"]] == ["acme", "acme", "g"]


async def test_tenants_share_the_rate_limit(system: DistributedActorSystem, session: Session) -> None:
    """[ACTOR-101] The calls start at ten per second."""
    chats = [system.ref(f"conversation/{tenant}/chat", Conversation) for tenant in range(15)]
    await asyncio.gather(*(chat.ask(Prompt("abc")) for chat in chats))
    await asyncio.sleep(2)
    calls = session.exchanges["/completions"]
    assert len(calls) == 15
    assert calls[-1].time - calls[0].time == pytest.approx(1.5, abs=0.1)


async def test_rejected_webhook_is_not_overtaken(system: DistributedActorSystem, session: Session) -> None:
    """[ACTOR-100] The order holds across a tenant's conversations."""
    session.next_statuses["/webhooks"] = [429, 500]
    await system.ref("conversation/acme/long", Conversation).ask(Prompt("ab"))
    await system.ref("conversation/acme/short", Conversation).ask(Prompt("a"))
    await asyncio.sleep(8)
    webhooks = session.exchanges["/webhooks"]
    assert [(each.status, each.body["conversation"], each.body["status"]) for each in webhooks] == [
        (429, "long", "pending"),
        (500, "long", "pending"),
        (200, "long", "pending"),
        (200, "short", "pending"),
        (200, "short", "completed"),
        (200, "long", "completed"),
    ]
    assert len({each.request_headers["Webhook-Id"] for each in webhooks}) == 4


async def test_answer_resumes_after_a_crash(
    cluster: Cluster, system: DistributedActorSystem, session: Session
) -> None:
    """[ACTOR-102] [ACTOR-103] The job does not wait for its 900-second timeout."""
    chat = system.ref("conversation/acme/chat", Conversation)
    await chat.ask(Prompt("abcd"))
    await asyncio.sleep(1.6)
    await cluster.kill("n1")
    await cluster.restart("n1")
    assert await wait_for_outcome(chat) == Turn(1, "abcd", "abcd", "completed")
    assert [call.body["prefix"] for call in session.exchanges["/completions"]] == ["", "ab"]


async def send(panel: Locator, prompt: str) -> None:
    await panel.get_by_label("Prompt").fill(prompt)
    await panel.get_by_role("button", name="Send").click()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.needs("chromium")
async def test_browser_streams_and_stops_answers_and_shows_ordered_webhooks(tmp_path: Path) -> None:
    async with started("assistant", tmp_path, commands_of("assistant")[0]) as server:
        url = (await server.wait_for_line(r"Uvicorn running on (\S+)"))[1]
        async with page_at(url) as page:
            acme = page.locator("#acme")
            await send(acme, "Tell me a <b>story</b>")
            await expect(acme.locator(".answer")).to_contain_text("Sheep 1 jumped")
            await page.reload()
            await expect(acme.locator(".prompt")).to_have_text("Tell me a <b>story</b>")
            await expect(acme.locator(".status")).to_have_text("answering")
            response = await page.request.post(f"{url}/conversations/acme/chat/turns", data={"prompt": "Hi"})
            assert response.status == 409

            await acme.get_by_role("button", name="Stop").click()
            await expect(acme.locator(".status")).to_have_text("stopped")
            partial_answer = await acme.locator(".answer").inner_text()
            assert partial_answer and STORY.startswith(partial_answer)

            await send(acme, "Are you busy?")
            await expect(acme.locator(".answer")).to_have_text([partial_answer, ANSWER])
            await expect(acme.locator(".webhooks li")).to_have_text(
                [
                    "200 chat #1 pending",
                    "200 chat #1 stopped",
                    "429 chat #2 pending",
                    "200 chat #2 pending",
                    "200 chat #2 completed",
                ]
            )
            await expect(page.locator("#globex").locator(".prompt, li")).to_have_count(0)

            server.process.send_signal(signal.SIGINT)
            await server.wait_for_line("Application shutdown complete")  # The open page does not block it.
            await server.wait_for_exit()
