"""The shop's worker with a deliberate bug: each attempt sends the provider a new idempotency key."""

from __future__ import annotations

from dataclasses import replace
from uuid import uuid4

import shop_worker
from casty import Client, JobContext
from shop import Charge, Recall, Refund, Ship


def setup(client: Client) -> None:
    post = shop_worker.post

    async def post_with_new_key(path: str, job: Charge | Ship | Recall | Refund, ctx: JobContext) -> str:
        return await post(path, job, replace(ctx, id=str(uuid4())))

    shop_worker.post = post_with_new_key
    shop_worker.setup(client)
