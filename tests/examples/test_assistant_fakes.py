"""The assistant example's fake services throttle and resume like the real ones."""

import json

import aiohttp
import pytest

from assistant_fakes import ANSWER, RETRY_AFTER_SECONDS, FakeServices


@pytest.mark.real_time
async def test_a_throttled_completion_resumes_after_its_prefix_on_retry() -> None:
    prefix = ANSWER.rpartition(" ")[0]
    request = {"prompt": "Are you busy?", "prefix": prefix}
    async with FakeServices().serve() as url, aiohttp.ClientSession(url) as session:
        async with session.post("/completions", json=request) as response:
            assert response.status == 429
            assert response.headers["Retry-After"] == str(RETRY_AFTER_SECONDS)
        async with session.post("/completions", json=request) as response:
            tokens = [json.loads(line) async for line in response.content]
    assert prefix + "".join(tokens) == ANSWER


@pytest.mark.real_time
async def test_webhooks_are_throttled_per_tenant() -> None:
    services = FakeServices()
    statuses: list[int] = []
    async with services.serve() as url, aiohttp.ClientSession(url) as session:
        for tenant in "aabaa":
            event = {"tenant": tenant, "conversation": "chat", "turn": 1, "status": "done"}
            async with session.post("/webhooks", json=event) as response:
                statuses.append(response.status)
    assert statuses == [200, 200, 200, 429, 200]
    assert services.webhook_logs["b"] == ["200 chat #1 done"]
