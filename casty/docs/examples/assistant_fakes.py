"""A local HTTP server that stands in for the model provider and the tenants' webhook endpoints."""

import asyncio
import json
import re
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress

from aiohttp import web

ANSWER = "I am only a fake model, but my answers are durable. Reload the page, and I will carry on."
STORY = " ".join(f"Sheep {number} jumped over the fence." for number in range(1, 301))
RETRY_AFTER_SECONDS = 2


class FakeServices:
    def __init__(self) -> None:
        self.webhook_logs: defaultdict[str, list[str]] = defaultdict(list)
        self.throttled_prompts: set[str] = set()

    async def complete(self, request: web.Request) -> web.StreamResponse:
        """Stream the rest of an answer, one JSON string per line. A prompt with "busy" first gets a 429."""
        body = await request.json()
        prompt = body["prompt"].lower()
        if "busy" in prompt and prompt not in self.throttled_prompts:
            self.throttled_prompts.add(prompt)
            raise web.HTTPTooManyRequests(headers={"Retry-After": str(RETRY_AFTER_SECONDS)})
        self.throttled_prompts.discard(prompt)

        answer = STORY if "story" in prompt else ANSWER
        response = web.StreamResponse()
        with suppress(ConnectionError):  # The caller hangs up when the user clicks Stop.
            await response.prepare(request)
            for token in re.findall(r"\s*\S+", answer.removeprefix(body["prefix"])):
                await response.write(f"{json.dumps(token)}\n".encode())
                await asyncio.sleep(0.08)
        return response

    async def receive_webhook(self, request: web.Request) -> web.Response:
        """Log a webhook, rejecting one in five of each tenant's requests."""
        event = await request.json()
        log = self.webhook_logs[event["tenant"]]
        response = web.Response()
        if len(log) % 5 == 2:
            response = web.Response(status=429, headers={"Retry-After": str(RETRY_AFTER_SECONDS)})
        log.append(f"{response.status} {event['conversation']} #{event['turn']} {event['status']}")
        return response

    @asynccontextmanager
    async def serve(self) -> AsyncGenerator[str]:
        """Listen on a free loopback port, and yield the server's URL."""
        app = web.Application()
        app.add_routes([web.post("/completions", self.complete), web.post("/webhooks", self.receive_webhook)])
        runner = web.AppRunner(app)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            host, port = runner.addresses[0]
            yield f"http://{host}:{port}"
        finally:
            await runner.cleanup()
