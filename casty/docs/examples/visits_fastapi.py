"""Counts visits with FastAPI. SEEDS has the addresses of the members, with commas between them.

uvicorn --workers 3 casty.docs.examples.visits_fastapi:app
"""

import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException

import casty
from casty.docs.examples.visits import Page, Visit

client = casty.connect(os.environ["SEEDS"].split(","))


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    async with client:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/visits/{page}")
async def visit(page: str) -> dict[str, int]:
    try:
        number = await client.ref(f"page/{page}", Page).ask(Visit(), timeout=20)
    except (casty.ActorUnavailableError, casty.AskTimeoutError) as error:
        raise HTTPException(503, str(error)) from None
    return {"visit": number, "worker": os.getpid()}
