"""A chat with presence, on several web servers and without a broker.

Each server is a node, and each room is a topic. A WebSocket subscribes under its user's name, and publishes
what the user types. Nothing is stored, and two servers can show simultaneous messages in different orders.

What to try:

- Open `http://127.0.0.1:9001/?ann`, `http://127.0.0.1:9002/?bob` and `http://127.0.0.1:9003/?eve`.
- Stop a server with Ctrl-C. Its user leaves, and the others have every message that the user saw echoed.
- Start it again, and then end it with `kill -9`. Its user leaves, and the others are warned of a gap. The
  warning repeats until the server is back, because a crash looks the same as a broken network.

A real service would authenticate its users, check the `Origin` header, and reload a stored transcript after
a gap.
"""

import argparse
import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from aiohttp import WSCloseCode, WSMsgType, web

from casty import DistributedActorSystem, Gap, Presence


@dataclass(frozen=True)
class Said:
    user: str
    text: str


async def show(events: AsyncIterator[Said | Presence | Gap], socket: web.WebSocketResponse) -> None:
    with suppress(ConnectionError):  # the browser has left
        async for event in events:
            match event:
                case Said(user, text):
                    await socket.send_json({"user": user, "text": text})
                case Presence(names=names):
                    await socket.send_json({"present": sorted(names)})
                case Gap(reason=reason):
                    await socket.send_json({"gap": reason})


def create_app(system: DistributedActorSystem) -> web.Application:
    sockets: set[web.WebSocketResponse] = set()

    async def page(request: web.Request) -> web.FileResponse:
        return web.FileResponse(Path(__file__).with_name("webchat.html"))

    async def chat(request: web.Request) -> web.WebSocketResponse:
        room = system.topic(f"room/{request.match_info['room']}", Said)
        user = request.match_info["user"]
        socket = web.WebSocketResponse(heartbeat=10, max_msg_size=4096)
        async with room.subscribe(present_as=user) as events, asyncio.TaskGroup() as tasks:
            await socket.prepare(request)
            showing = tasks.create_task(show(events, socket))
            sockets.add(socket)
            try:
                async for frame in socket:
                    if frame.type is WSMsgType.TEXT:
                        await room.publish(Said(user, frame.data))
            finally:
                sockets.remove(socket)
                showing.cancel()
        return socket

    async def run_node(app: web.Application) -> AsyncIterator[None]:
        async with system:
            yield

    async def close_sockets(app: web.Application) -> None:
        await asyncio.gather(*(socket.close(code=WSCloseCode.SERVICE_RESTART) for socket in sockets))

    app = web.Application()
    app.router.add_get("/", page)
    app.router.add_get(r"/rooms/{room:\w{1,40}}/{user:\w{1,40}}", chat)
    app.cleanup_ctx.append(run_node)  # the node stops last, and sends what the handlers have published
    app.on_shutdown.append(close_sockets)
    return app


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--port", type=int, required=True, help="the port for other nodes")
    parser.add_argument("--web-port", type=int, required=True, help="the port for browsers")
    parser.add_argument("--seeds", nargs="+", default=["127.0.0.1:8001", "127.0.0.1:8002", "127.0.0.1:8003"])
    arguments = parser.parse_args()
    node = DistributedActorSystem("127.0.0.1", arguments.port, arguments.seeds)
    web.run_app(create_app(node), host="127.0.0.1", port=arguments.web_port)
