"""The assistant's job handlers. Each makes one HTTP request, and Casty retries it if it raises."""

import json
from dataclasses import asdict, dataclass
from http import HTTPStatus

import aiohttp

import casty
from assistant import CallModel, SendWebhook


def check_status(response: aiohttp.ClientResponse) -> None:
    seconds = response.headers.get("Retry-After", "")
    if response.status == HTTPStatus.TOO_MANY_REQUESTS and seconds.isdecimal():
        raise casty.Retry(after=int(seconds))  # This does not count toward max_attempts.
    response.raise_for_status()


@dataclass
class Handlers:
    session: aiohttp.ClientSession

    async def call_model(self, job: CallModel, ctx: casty.JobContext) -> str:
        answer = ctx.last_progress(str) or ""  # Continue where the previous attempt left off.
        async with self.session.post("/completions", json={"prompt": job.prompt, "prefix": answer}) as response:
            check_status(response)
            async for line in response.content:
                token: str = json.loads(line)
                answer += token
                ctx.report_progress(answer)
        return answer

    async def send_webhook(self, job: SendWebhook, ctx: casty.JobContext) -> None:
        headers = {"Webhook-Id": ctx.id}  # The same for every attempt, so receivers can drop duplicates.
        async with self.session.post("/webhooks", json=asdict(job), headers=headers) as response:
            check_status(response)
