"""The shop's web server. It is stateless, so you can run several.

Place orders from another terminal in the shop's directory. The worker logs retries because the providers
deliberately answer every first attempt with an error. The providers' terminal shows that each action still
happens only once.

```console
$ order() { curl -s 127.0.0.1:8000/customers/ann/orders -H "Idempotency-Key: $1" -H "Content-Type: application/json" -d "$2"; }
$ order a '{"items": {"tea": 2, "pot": 1}, "card": "visa", "address": "Rome"}'
{"1732aa95-74b2-5aef-a81c-6e082dd736ff":{"customer":"ann","status":"shipped","since":…,"tracking":"shipments-2","problem":""}}
$ order a '{"items": {"tea": 2, "pot": 1}, "card": "visa", "address": "Rome"}'  # the same order again
{"1732aa95-74b2-5aef-a81c-6e082dd736ff":{…"status":"shipped",…"tracking":"shipments-2",…}}
$ order a '{"items": {"tea": 3}, "card": "visa", "address": "Rome"}'
{"error":"…key 'a' was already used with another message…"}
$ order b '{"items": {"tea": 8, "pot": 10}, "card": "visa", "address": "Rome"}'  # takes no tea
{"error":"pot: 10 wanted, 9 left"}
$ order c '{"items": {"tea": 8}, "card": "stolen", "address": "Rome"}'  # gives the tea back
{…"status":"cancelled",…"problem":"the card was declined"}}
$ curl -s -X POST 127.0.0.1:8000/orders/1732aa95-74b2-5aef-a81c-6e082dd736ff/delivered  # you are the carrier
$ order d '{"items": {"tea": 8}, "card": "visa", "address": "nowhere"}'  # the carrier hangs; 202 after 15 s
{"b96b05d1-544e-580b-bb1c-78ad78022f78":{…"status":"booking",…}}
$ curl -s 127.0.0.1:8000/customers/ann/orders
{"b96b05d1-544e-580b-bb1c-78ad78022f78":{…"status":"booking",…}}
$ python -m sqlite3 shop.db "SELECT key, status FROM stuck"
('b96b05d1-544e-580b-bb1c-78ad78022f78', 'booking')
$ curl -s -X POST 127.0.0.1:8000/orders/b96b05d1-544e-580b-bb1c-78ad78022f78/cancel
$ order d '{"items": {"tea": 8}, "card": "visa", "address": "nowhere"}'  # after a recall and a refund
{…"status":"cancelled",…"problem":"cancelled by the customer"}}
$ curl -s '127.0.0.1:8000/customers/ann/history?offset=2'  # skips the two newest orders
{"total":3,"orders":{"1732aa95-74b2-5aef-a81c-6e082dd736ff":{…"status":"delivered",…}}}
$ curl -s -X PUT 127.0.0.1:8000/customers/ann/email -H "Content-Type: application/json" -d '{"email": "ann@example.com"}'
$ curl -s -X PUT 127.0.0.1:8000/customers/bob/email -H "Content-Type: application/json" -d '{"email": "Ann@example.com"}'
{"error":"…unique index…by_email…"}
```

What to try:

- Type `kill` in the terminal of `casty dev` to crash the leader during an order. The order continues after
  the election.
- Place another order while the shipment to `nowhere` hangs. The new order is not delayed.
- Stop the providers, place an order, and restart them. After four failed attempts, the order refunds any
  possible charge.
- Trigger the delivery deadline in a test with `await cluster.advance(days=3)`.
"""  # noqa: E501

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
