"""The shop's web server. It is stateless, so you can run several."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Annotated
from uuid import NAMESPACE_URL, uuid5

from fastapi import Depends, FastAPI, Header, Path, Request, Response
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field, NonNegativeInt, PositiveInt

import casty
import shop
from shop import (
    Cancel,
    Checkout,
    Customer,
    Delivered,
    History,
    OpenOrders,
    Order,
    Page,
    Product,
    SetEmail,
    Show,
    Summary,
)

ASK_SECONDS = 20  # long enough for a failover
WAIT_SECONDS = 15


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[dict[str, object]]:
    async with casty.connect() as client:
        yield {"casty": client}


async def get_client(request: Request) -> casty.Client:
    client: casty.Client = request.state.casty
    return client


app = FastAPI(lifespan=lifespan)
Client = Annotated[casty.Client, Depends(get_client)]
Name = Annotated[str, Path(pattern=r"^[a-z0-9-]{1,40}$")]


class Cart(BaseModel):
    items: dict[Product, PositiveInt] = Field(min_length=1)
    card: str
    address: str


class Contact(BaseModel):
    email: str = Field(pattern=r"^[!-~]+@[!-~]+$", max_length=254)


@app.put("/customers/{customer}/email", status_code=204)
async def set_email(customer: Name, contact: Contact, client: Client) -> None:
    await client.ref(f"customer/{customer}", Customer).ask(SetEmail(contact.email), timeout=ASK_SECONDS)


@app.post("/customers/{customer}/orders")
async def check_out(
    customer: Name,
    cart: Cart,
    idempotency_key: Annotated[str, Header(pattern=r"^[!-~]{1,255}$")],
    response: Response,
    client: Client,
) -> dict[str, Summary]:
    """Place an order and wait until it ships or is canceled. After a 202 or 503, retry with the same key."""
    key = str(uuid5(NAMESPACE_URL, f"{customer}/{idempotency_key}"))  # Retries reach the same actor.
    order = client.ref(f"order/{key}", Order)
    checkout = Checkout(customer, cart.items, cart.card, cart.address)
    await order.ask(checkout, idempotency_key=idempotency_key, timeout=ASK_SECONDS)
    with suppress(TimeoutError):
        async with asyncio.timeout(WAIT_SECONDS), aclosing(order.observe(Show())) as summaries:
            async for summary in summaries:
                if summary.status in ("shipped", "delivered", "cancelled"):
                    return {key: summary}
    response.status_code = 202
    return {key: await order.ask(Show(), timeout=ASK_SECONDS)}


@app.get("/customers/{customer}/orders")
async def open_orders(customer: Name, client: Client) -> dict[str, Summary]:
    return await client.ref(f"customer/{customer}", Customer).ask(OpenOrders(), timeout=ASK_SECONDS)


@app.get("/customers/{customer}/history")
async def history(customer: Name, client: Client, offset: NonNegativeInt = 0) -> Page:
    return await client.ref(f"customer/{customer}", Customer).ask(History(offset), timeout=ASK_SECONDS)


@app.post("/orders/{key}/cancel", status_code=202, response_class=Response)
async def cancel(key: Name, client: Client) -> None:
    await client.ref(f"order/{key}", Order).ask(Cancel("cancelled by the customer"), timeout=ASK_SECONDS)


@app.post("/orders/{key}/delivered", status_code=204)
async def delivered(key: Name, client: Client) -> None:
    """Handle the carrier's delivery webhook."""
    await client.ref(f"order/{key}", Order).ask(Delivered(), timeout=ASK_SECONDS)


STATUS_CODES: dict[type[Exception], int] = {
    shop.UnknownOrderError: 404,
    shop.SoldOutError: 409,
    casty.DuplicateError: 409,
    casty.IdempotencyKeyReusedError: 422,
}


@app.exception_handler(casty.ApplicationError)
@app.exception_handler(casty.CastyError)
async def refuse(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"error": str(error)}, status_code=STATUS_CODES.get(type(error), 503))
