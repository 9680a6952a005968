"""The shared board's web server, which runs inside every node and connects WebSockets to rooms."""

import asyncio
import os
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from aiohttp import WSCloseCode, web

import rooms
from casty import Actor, ActorRef, CastyError, Context, DistributedActorSystem
from rooms import Paint, Room, Update, Viewer


class WebServer(Actor[None]):
    """Runs aiohttp for as long as the node runs. The viewers are its children, so they stop first."""

    def __init__(self, system: DistributedActorSystem, port: int) -> None:
        self.system = system
        self.port = port

    async def on_start(self) -> None:
        app = web.Application()
        app.router.add_get("/", self.page)
        app.router.add_get("/rooms/{name:[a-z0-9-]{1,40}}", self.connect)
        self.runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
        await self.runner.setup()
        # The servers share one port, so the kernel stands in for a load balancer.
        await web.TCPSite(self.runner, "127.0.0.1", self.port, reuse_port=True).start()
        print(f"Serving http://127.0.0.1:{self.port}/")

    async def on_stop(self) -> None:
        await self.runner.cleanup()

    async def receive(self, msg: None, ctx: Context[None]) -> None:
        pass

    async def page(self, request: web.Request) -> web.FileResponse:
        return web.FileResponse(Path(__file__).with_name("rooms.html"))

    async def connect(self, request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse(heartbeat=10, max_msg_size=1024)
        await socket.prepare(request)

        async def show(update: Update) -> None:
            with suppress(ConnectionError):  # the loop below notices that the browser has left
                await socket.send_json({"type": type(update).__name__, **asdict(update), "server": server})

        server = self.system.node_id
        room = self.system.ref(f"room/{request.match_info['name']}", Room)
        with suppress(CastyError):  # this node is shutting down, so the browser will try another
            viewer = await self.context.spawn(Viewer, room, show)
            closer = asyncio.create_task(close_after(viewer, socket))
            try:
                async for frame in socket:
                    await room.send(Paint(**frame.json()))
            except TypeError, ValueError:
                await socket.close(code=WSCloseCode.UNSUPPORTED_DATA)
            finally:
                await self.system.stop(viewer)
                await closer
        return socket


async def close_after(viewer: ActorRef[Update], socket: web.WebSocketResponse) -> None:
    await viewer.terminated()
    await socket.close(code=WSCloseCode.SERVICE_RESTART)


async def setup(system: DistributedActorSystem) -> None:
    rooms.setup(system)
    await system.spawn(WebServer, system, int(os.environ.get("PORT", "8000")))
