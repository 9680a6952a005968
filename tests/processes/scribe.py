"""A program that appends commands until its disk fails, then prints the errors it received.

The first argument is `block` to run the node with `async with`, or `serve` to run it with `serve()`. The second
is the data directory.
"""

import asyncio
import sys

from casty import CommitUncertainError, DistributedActorSystem, StorageError


async def append(system: DistributedActorSystem) -> None:
    """Append commands until one fails. Print its error, and the errors of three later calls."""
    await system.wait_ready()
    print("READY", flush=True)
    while True:
        try:
            await system.append_command(bytes(20_000))
        except CommitUncertainError as error:
            print("APPEND", error, flush=True)
            break
    for call in (system.append_command("later"), system.wait_ready(), system.create_snapshot()):
        try:
            await call
        except StorageError as error:
            print("LATER", error, flush=True)


async def main(mode: str, directory: str) -> None:
    system = DistributedActorSystem(
        "127.0.0.1", 0, (), 1, persistence_dir=directory, election_timeout=0.1, heartbeat_interval=0.03
    )
    try:
        if mode == "serve":
            serving = asyncio.create_task(system.serve())
            while not system._parts.node.is_started or system._parts.raft_host.raft is None:
                await asyncio.sleep(0.01)
            await append(system)
            await serving
        else:
            async with system:
                appending = asyncio.create_task(append(system))
                try:
                    await asyncio.Event().wait()
                finally:
                    await appending
    except StorageError as error:
        print("RAISED", type(error).__name__, error, flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
