"""The application on each node: the shop's actors, with shorter delays."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import shop
from casty import DistributedActorSystem


@asynccontextmanager
async def serve(system: DistributedActorSystem) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Run the node with delays short enough that lost webhooks and failing jobs are resolved within
    the test.
    """
    shop.DELIVERY_TIME = timedelta(seconds=20)
    shop.Call.max_retry_delay = 2.0
    shop.setup(system)
    async with system:
        yield dict
