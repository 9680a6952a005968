"""What runs in each node: the actors of the shop, with shorter times."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import shop
from casty import DistributedActorSystem


@asynccontextmanager
async def serve(system: DistributedActorSystem) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Runs the node. An order without a webhook ends within the run, and so does a job that fails often."""
    shop.DELIVERY_TIME = timedelta(seconds=20)
    shop.Call.max_retry_delay = 2.0
    shop.setup(system)
    async with system:
        yield dict
