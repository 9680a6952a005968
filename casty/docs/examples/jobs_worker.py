"""A worker: it does one job after the other. With --crash, it dies in its first job."""

import asyncio
import os
import sys

import casty
from jobs import Finish, HasWork, Job, Queue, Take


async def work(job: Job) -> str:
    print(f"job {job.id} begins", flush=True)
    await asyncio.sleep(1)
    if "--crash" in sys.argv:
        print(f"job {job.id} kills this worker", flush=True)
        os._exit(1)
    return job.text.upper()


async def main() -> None:
    async with casty.connect(os.environ["CASTY_SEEDS"].split(",")) as client:
        queue = client.ref("queue/words", Queue)
        async for has_work in queue.observe(HasWork()):  # an idle worker waits here, and does not poll
            while has_work and (job := await queue.ask(Take(), timeout=60)):
                await queue.ask(Finish(job.id, await work(job)), timeout=60)


if __name__ == "__main__":
    asyncio.run(main())
