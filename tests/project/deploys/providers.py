"""`Providers`: a payment provider and a carrier behind one HTTP port. They fail often, and are never killed."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any, Final

from aiohttp import web

from tests.project.deploys.books import Books, Parcel, Payment

FAULTS: Final = "is slow", "fails", "hangs", "acts and fails", "acts and hangs"
FAULT_PROBABILITY: Final = 0.3
"""The fraction of requests that get a fault. Requests with the card "flaky" always get one."""

SLOW_SECONDS: Final = 2.0
HANG_SECONDS: Final = 7.0
"""How long a hanging request takes. This exceeds the jobs' timeout, whereas `SLOW_SECONDS` does not."""


class Providers:
    """A fake payment provider and carrier, which act once for each idempotency key.

    A refund or recall that arrives before its payment or shipment has no effect, either then or later.
    """

    def __init__(self, books: Books, rng: Random, on_parcel: Callable[[Parcel], None]) -> None:
        self.attempts = Counter[str]()
        self.faults = Counter[str]()
        self._books = books
        self._rng = rng
        self._on_parcel = on_parcel

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[str]:
        """Serve the providers over HTTP for the duration of the block, and yield their URL."""
        app = web.Application()
        app.router.add_post("/{action}", self._serve)
        # The shop assumes that a provider does not act after the job's timeout, so a request is canceled
        # when its caller disconnects.
        runner = web.AppRunner(app, handler_cancellation=True, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()

    async def _serve(self, request: web.Request) -> web.Response:
        key = request.headers["Idempotency-Key"]
        return await self.answer(request.match_info["action"], key, await request.json())

    async def answer(self, action: str, key: str, body: dict[str, Any]) -> web.Response:
        is_faulty = body.get("card") == "flaky" or self._rng.random() < FAULT_PROBABILITY
        fault = self._rng.choice(FAULTS) if is_faulty else "works"
        self.attempts[action] += 1
        self.faults[fault] += 1
        await asyncio.sleep(self._rng.uniform(0.01, SLOW_SECONDS if fault == "is slow" else 0.3))
        if fault not in ("fails", "hangs"):
            response = self.act(action, key, body)
            if fault in ("works", "is slow"):
                return response
        if fault.endswith("hangs"):
            await asyncio.sleep(HANG_SECONDS)
        return web.Response(status=503)

    def act(self, action: str, key: str, body: dict[str, Any]) -> web.Response:
        payments = self._books.payments
        parcels = self._books.parcels
        match action:
            case _ if body.get("card") == "stolen" or body.get("address") == "nowhere":
                return web.Response(status=402, text=f"{action} refused")
            case "charges" if key not in payments:
                payments[key] = Payment(body["order"], body["cents"])
            case "refunds" if payment := payments.get(body["payment"]):
                payment.is_refunded = True
            case "shipments" if key not in parcels:
                parcels[key] = Parcel(body["order"], body["items"])
                self._on_parcel(parcels[key])
            case "recalls" if parcel := parcels.get(body["shipment"]):
                if parcel.state == "on its way":
                    parcel.state = "recalled"
                return web.Response(text=parcel.state)
            case _:
                pass  # a retry, or a refund or recall that came too early
        return web.Response(text=key)
