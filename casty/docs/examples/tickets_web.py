"""The ticket service's web server. It is stateless, so you can run several."""

import asyncio
import json
from collections.abc import AsyncGenerator
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse

import casty
from tickets import Event, Hold, Pay, Seats

EVENT = "event/jazz"


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[dict[str, object]]:
    async with casty.connect() as client:
        yield {"casty": client}


async def get_client(request: Request) -> casty.Client:
    client: casty.Client = request.state.casty
    return client


app = FastAPI(lifespan=lifespan)
Client = Annotated[casty.Client, Depends(get_client)]


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("tickets.html"))


@app.post("/seats/{seat}/hold")
async def hold(seat: int, customer: str, client: Client) -> bool:
    return await client.ref(EVENT, Event).ask(Hold(seat, customer), timeout=20)  # long enough for a failover


@app.post("/seats/{seat}/pay")
async def pay(seat: int, customer: str, client: Client) -> bool:
    return await client.ref(EVENT, Event).ask(Pay(seat, customer), timeout=20)


async def changes(client: casty.Client) -> AsyncGenerator[str]:
    """Stream the seating chart and its updates as server-sent events.

    An open stream blocks uvicorn's shutdown, so each one closes after 3 seconds and the browser reconnects.
    """
    end = asyncio.get_running_loop().time() + 3
    async with aclosing(client.ref(EVENT, Event).observe(Seats())) as answers:
        with suppress(TimeoutError):
            while (seconds := end - asyncio.get_running_loop().time()) > 0:
                data = {"seats": await asyncio.wait_for(anext(answers), seconds), "leader": client.leader_id}
                yield f"retry: 50\ndata: {json.dumps(data, default=asdict)}\n\n"


@app.get("/seats")
async def seats(client: Client) -> StreamingResponse:
    return StreamingResponse(changes(client), media_type="text/event-stream")


@app.exception_handler(casty.NotExecutedError)
@app.exception_handler(casty.AskTimeoutError)
async def unavailable(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"error": str(error)}, status_code=503)
