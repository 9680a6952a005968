"""A fake payment provider and parcel carrier for the `shop` example, which record each payment and parcel."""

from dataclasses import asdict
from typing import Any

from aiohttp import web

from casty import ApplicationError, JobContext
from tests.project.deploys.books import Books, Parcel, Payment


class Providers:
    """A fake payment provider and carrier, which act once for each idempotency key.

    A refund or recall that arrives before its payment or shipment has no effect, either then or later.
    While `is_holding` is set, requests with the card or address "held" fail.
    """

    def __init__(self, books: Books) -> None:
        self.is_holding = False
        self._books = books

    async def post(self, path: str, job: Any, ctx: JobContext) -> str:
        """Handle a job in place of the shop worker's HTTP `post`, and return the response's text.

        Raise ApplicationError if the provider refuses, and ConnectionError if it is unavailable.
        """
        response = await self.answer(path[1:], ctx.id, asdict(job))
        if response.status != 200:
            raise (ApplicationError if response.status == 402 else ConnectionError)(response.text)
        return str(response.text)

    async def answer(self, action: str, key: str, body: dict[str, Any]) -> web.Response:
        if self.is_holding and "held" in body.values():
            return web.Response(status=503)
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
            case "recalls" if parcel := parcels.get(body["shipment"]):
                if parcel.state == "on its way":
                    parcel.state = "recalled"
                return web.Response(text=parcel.state)
            case _:
                pass  # a retry, or a refund or recall that came too early
        return web.Response(text=key)
