"""The assistant's web server, which also runs the Casty node and its workers."""

import asyncio
import json
from collections.abc import AsyncGenerator
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import aiohttp
import fastapi
from fastapi import Body, Depends, FastAPI, Header, Request
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse

import casty
from assistant import Busy, CallModel, Conversation, Message, Prompt, SendWebhook, Stop, Transcript, setup
from assistant_fakes import FakeServices
from assistant_handlers import Handlers

fakes = FakeServices()


def start_workers(cluster: casty.ClusterHandle, handlers: Handlers) -> None:
    cluster.worker(CallModel, handlers.call_model, concurrency=50)
    cluster.worker(SendWebhook, handlers.send_webhook, concurrency=50)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[dict[str, object]]:
    async with (
        fakes.serve() as url,
        aiohttp.ClientSession(url, timeout=aiohttp.ClientTimeout(sock_read=60)) as session,
        casty.embedded("data", setup) as system,
    ):
        start_workers(system, Handlers(session))
        yield {"casty": system}


app = FastAPI(lifespan=lifespan)

Slug = Annotated[str, fastapi.Path(pattern="^[a-z0-9-]{1,40}$")]


async def find_conversation(tenant: Slug, name: Slug, request: Request) -> casty.ReplicatedRef[Message]:
    cluster: casty.ClusterHandle = request.state.casty
    return cluster.ref(f"conversation/{tenant}/{name}", Conversation)


ConversationRef = Annotated[casty.ReplicatedRef[Message], Depends(find_conversation)]


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("assistant.html"))


@app.post("/conversations/{tenant}/{name}/turns")
async def start_turn(
    conversation: ConversationRef,
    prompt: Annotated[str, Body(embed=True, min_length=1, max_length=2000)],
    idempotency_key: Annotated[str | None, Header(min_length=1, max_length=64)] = None,
) -> int:
    return await conversation.ask(Prompt(prompt), idempotency_key=idempotency_key)


@app.post("/conversations/{tenant}/{name}/turns/{number}/stop")
async def stop_turn(conversation: ConversationRef, number: int) -> None:
    await conversation.ask(Stop(number))


async def transcript_events(conversation: ConversationRef) -> AsyncGenerator[str]:
    """Stream the transcript and its updates as server-sent events.

    An open stream blocks uvicorn's shutdown, so each one closes after 3 seconds and the browser reconnects.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + 3
    async with aclosing(conversation.observe(Transcript())) as transcripts:
        with suppress(TimeoutError):
            while loop.time() < deadline:
                async with asyncio.timeout_at(deadline):
                    turns = await anext(transcripts)
                yield f"retry: 50\ndata: {json.dumps(turns, default=asdict)}\n\n"


@app.get("/conversations/{tenant}/{name}/turns")
async def watch(conversation: ConversationRef) -> StreamingResponse:
    return StreamingResponse(transcript_events(conversation), media_type="text/event-stream")


@app.get("/webhook-logs/{tenant}")
async def webhook_log(tenant: Slug) -> list[str]:
    return fakes.webhook_logs.get(tenant, [])[-7:]


@app.exception_handler(Busy)
@app.exception_handler(casty.IdempotencyKeyReusedError)
async def conflict(request: Request, error: Exception) -> JSONResponse:
    status = 409 if isinstance(error, Busy) else 422
    return JSONResponse({"detail": str(error)}, status_code=status)


@app.exception_handler(casty.NotExecutedError)
@app.exception_handler(casty.AskTimeoutError)
async def unavailable(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, status_code=503)
