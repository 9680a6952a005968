"""Submits a job for each word, and waits for all results."""

import asyncio
import os
from contextlib import aclosing

import casty
from jobs import Message, Queue, Result, Submit


async def run_job(queue: casty.ReplicatedRef[Message], text: str) -> str:
    job_id = await queue.ask(Submit(text), timeout=60)
    async with aclosing(queue.observe(Result(job_id))) as results:
        return await anext(result async for result in results if result is not None)


async def main(sentence: str) -> None:
    async with casty.connect(os.environ["CASTY_SEEDS"].split(",")) as client:
        queue = client.ref("queue/words", Queue)
        print(*await asyncio.gather(*(run_job(queue, word) for word in sentence.split())))


if __name__ == "__main__":
    asyncio.run(main("no job is lost when a worker dies"))
