"""A member of an in-memory cluster of three. The arguments are its number and its seeds."""

import asyncio
import json
import sys
from typing import Any

from casty import Actor, CommitUncertainError, Context, DistributedActorSystem

from .models import ComplexMessage, GetUsers, Join, Leave, Status

state: dict[str, int] = {}


class ChatRoom(Actor[Join | Leave | GetUsers]):
    def __init__(self, room_name: str) -> None:
        self.room_name = room_name
        self.users: set[str] = set()

    async def on_stop(self) -> None:
        print(f"Room '{self.room_name}' closed with {len(self.users)} users")

    async def receive(self, msg: Join | Leave | GetUsers, ctx: Context[Any]) -> None:
        match msg:
            case Join(username):
                self.users.add(username)
            case Leave(username):
                self.users.discard(username)
            case GetUsers():
                ctx.reply(sorted(self.users))


class MyService(Actor[ComplexMessage | str]):
    def __init__(self) -> None:
        self.messages: list[ComplexMessage] = []

    async def receive(self, msg: ComplexMessage | str, ctx: Context[Any]) -> None:
        if isinstance(msg, ComplexMessage):
            self.messages.append(msg)
        else:
            ctx.reply(Status(self.messages))


class Writer(Actor[dict[str, Any]]):
    """Appends a command if this node leads, and replies whether the command is known to be committed."""

    def __init__(self, node: DistributedActorSystem) -> None:
        self.node = node

    async def receive(self, msg: dict[str, Any], ctx: Context[Any]) -> None:
        try:
            success = self.node.is_leader and await self.node.append_command(msg)
        except CommitUncertainError:
            success = False
        if success:
            await self.node.create_snapshot()
        ctx.reply(success)


async def apply_command(command: dict[str, Any]) -> None:
    match command:
        case {"action": "set", "key": key, "value": value}:
            state[key] = value
    print("State:", state)


async def create_snapshot() -> bytes:
    return json.dumps(state).encode()


async def restore_snapshot(data: bytes) -> None:
    state.clear()
    state.update(json.loads(data))
    print("State:", state)


async def report_ready(system: DistributedActorSystem) -> None:
    while system.leader_id is None:
        await asyncio.sleep(0.05)
    print("Ready")


async def main(number: str, *seeds: str) -> None:
    system = DistributedActorSystem("0.0.0.0", 8001, seeds, expected_cluster_size=3)
    system.set_apply_callback(apply_command)
    system.set_snapshot_callbacks(create_snapshot, restore_snapshot)
    await system.spawn(Writer, name=f"writer-{number}", node=system)
    if number == "1":
        await system.spawn(ChatRoom, name="general", room_name="General")
        await system.serve()
        return

    async with system:
        if number == "2":
            await system.spawn(MyService, name="my-service")
        print("Listening")
        report = asyncio.create_task(report_ready(system))
        try:
            await system.serve()
        finally:
            report.cancel()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
