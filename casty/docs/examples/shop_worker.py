"""The shop's job worker, which calls the providers. It is stateless, so you can run several."""

import os
from dataclasses import asdict

import aiohttp

from casty import ApplicationError, Client, JobContext
from shop import Charge, Recall, Refund, Ship

PROVIDERS = os.environ.get("PROVIDERS", "http://127.0.0.1:8100")


async def post(path: str, job: Charge | Ship | Recall | Refund, ctx: JobContext) -> str:
    headers = {"Idempotency-Key": ctx.id}  # the same in each attempt, so the provider acts once
    async with aiohttp.request("POST", PROVIDERS + path, json=asdict(job), headers=headers) as response:
        if response.status == 402:
            raise ApplicationError(await response.text())  # Fails the job. Other errors are retried.
        response.raise_for_status()
        return await response.text()


async def charge(job: Charge, ctx: JobContext) -> None:
    await post("/charges", job, ctx)


async def ship(job: Ship, ctx: JobContext) -> str:
    return await post("/shipments", job, ctx)


async def recall(job: Recall, ctx: JobContext) -> bool:
    return await post("/recalls", job, ctx) != "delivered"


async def refund(job: Refund, ctx: JobContext) -> None:
    await post("/refunds", job, ctx)


def setup(client: Client) -> None:
    client.worker(Charge, charge, concurrency=100)
    client.worker(Ship, ship, concurrency=100)
    client.worker(Recall, recall)
    client.worker(Refund, refund)
