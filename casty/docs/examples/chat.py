"""A chat room on one node, and a user on each of two nodes.

The room answers `GetUsers` only after a second user joins, which shows a deferred reply. It is lost when its
node stops.

`python chat.py host guest` runs both nodes in one process. After a warning that nothing is stored on disk,
you'll see these lines in some order:

```text
Room 'General' started
[General] host joined the room
[General] guest joined the room
host sees ['guest', 'host']
[General] host: Hello from the host's node!
[General] host left the room
guest sees ['guest', 'host']
[General] guest: Hello from the guest's node!
[General] guest left the room
Room 'General' closed with 0 users
```

What to try:

- Run `python chat.py host` and `python chat.py guest` in separate terminals. The room's output appears on the
  host, where the actor runs.
- Change `Join(user)` to `user`. Both mypy and pyright report that the room does not accept a `str`.
"""

import argparse
import asyncio
from dataclasses import dataclass

from casty import Actor, Context, DistributedActorSystem, Request


@dataclass(frozen=True)
class Join:
    username: str


@dataclass(frozen=True)
class Leave:
    username: str


@dataclass(frozen=True)
class Message:
    username: str
    content: str


@dataclass(frozen=True)
class GetUsers(Request[list[str]]):
    """List the users, waiting until at least two have joined."""


type Chat = Join | Leave | Message | GetUsers


class ChatRoom(Actor[Chat]):
    def __init__(self, room_name: str) -> None:
        self.room_name = room_name
        self.users: set[str] = set()
        self.askers: list[Context[Chat]] = []

    async def on_start(self) -> None:
        print(f"Room '{self.room_name}' started")

    async def on_stop(self) -> None:
        print(f"Room '{self.room_name}' closed with {len(self.users)} users")

    async def receive(self, msg: Chat, ctx: Context[Chat]) -> None:
        match msg:
            case Join(username):
                self.users.add(username)
                print(f"[{self.room_name}] {username} joined the room")
            case Leave(username):
                self.users.discard(username)
                print(f"[{self.room_name}] {username} left the room")
                if not self.users:
                    ctx.stop()
            case Message(username, content):
                print(f"[{self.room_name}] {username}: {content}")
            case GetUsers():
                self.askers.append(ctx)  # a context can reply later
        while self.askers and len(self.users) >= 2:
            self.askers.pop().reply(sorted(self.users))


async def run_node(user: str, port: int) -> None:
    """Run one user's node. The host listens on `port`, and the guest connects to it."""
    own_port, seeds = (port, []) if user == "host" else (0, [f"127.0.0.1:{port}"])
    system = DistributedActorSystem("127.0.0.1", own_port, seeds, expected_cluster_size=2, node_id=user)
    if user == "host":
        await system.spawn(ChatRoom, name="general", room_name="General")
    async with system:
        await system.wait_ready()
        room = await system.lookup("general", ChatRoom)  # from here on, both nodes run the same code
        await room.send(Join(user))
        print(f"{user} sees {await room.ask(GetUsers())}")
        await room.send(Message(user, f"Hello from the {user}'s node!"))
        await room.send(Leave(user))
        await room.terminated()


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("users", nargs="+", choices=["host", "guest"])
    parser.add_argument("--port", type=int, default=8001)
    arguments = parser.parse_args()
    await asyncio.gather(*(run_node(user, arguments.port) for user in arguments.users))


if __name__ == "__main__":
    asyncio.run(main())
