"""The cluster members of the open-loop benchmark, whose actor spends a fixed CPU time on each message."""

import time
from contextlib import AbstractAsyncContextManager
from typing import Final

from bench.peers.casty import hosting
from bench.worker import Options, Worker
from casty import ReplicatedActor, ReplicatedContext

RECEIVE_SECONDS: Final = 0.002


class BusyCounter(ReplicatedActor[int]):
    """A counter that burns `RECEIVE_SECONDS` of CPU time per message, adds the message, and replies with its
    total.
    """

    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        end = time.thread_time() + RECEIVE_SECONDS
        while time.thread_time() < end:
            pass
        self.total += msg
        ctx.reply(self.total)


def host(options: Options, number: int, seeds: list[str]) -> AbstractAsyncContextManager[Worker]:
    return hosting({"counter": BusyCounter}, options, number, seeds)
