"""Uses the servers' actors without importing their classes. The arguments are a key to set, and a seed."""

import asyncio
import sys
from itertools import cycle

from casty import ActorSystem

from .models import Attachment, ComplexMessage, GetUsers, Join, Leave, Status

TIMEOUT = 30.0


async def main(key: str, seed: str) -> None:
    async with ActorSystem.distributed("0.0.0.0", 8002, seeds=[seed], expected_cluster_size=3) as system:
        # This reply arrives before the client has sent any class of `models`.
        service = await system.lookup("my-service", timeout=TIMEOUT)
        assert await service.ask("status", timeout=TIMEOUT) == Status([])

        message = ComplexMessage(id=42, name="test", data={"key": Attachment("a.txt")}, tags=["tag1", "tag2"])
        await service.send(message)
        assert await service.ask("status", timeout=TIMEOUT) == Status([message])

        room = await system.lookup("general", timeout=TIMEOUT)
        for username in ("ann", "bob", "eve"):
            await room.send(Join(username))
        await room.send(Leave("eve"))
        assert await room.ask(GetUsers(), timeout=TIMEOUT) == ["ann", "bob"]

        writers = [await system.lookup(f"writer-{number}", timeout=TIMEOUT) for number in (1, 2, 3)]
        for writer in cycle(writers):
            if await writer.ask({"action": "set", "key": key, "value": 42}, timeout=TIMEOUT):
                break
            await asyncio.sleep(0.05)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
