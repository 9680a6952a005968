"""A fake payment provider and carrier. Each action runs once per key, but its first response is an error."""

import asyncio
from typing import Annotated

from fastapi import FastAPI, Header, Request
from fastapi.responses import PlainTextResponse

app = FastAPI()
answers: dict[str, str] = {}


@app.post("/{action}")
async def act(action: str, request: Request, idempotency_key: Annotated[str, Header()]) -> PlainTextResponse:
    body: dict[str, object] = await request.json()
    if body.get("card") == "stolen":
        return PlainTextResponse("the card was declined", 402)
    if body.get("address") == "nowhere":
        await asyncio.sleep(6)  # longer than the worker waits
        return PlainTextResponse("try again later", 503)
    if idempotency_key not in answers:
        answers[idempotency_key] = f"{action}-{len(answers) + 1}"
        print(action, body, flush=True)
        return PlainTextResponse("the answer is lost", 502)
    return PlainTextResponse(answers[idempotency_key])
