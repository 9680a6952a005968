"""The shop's web server, which embeds a node or connects to a cluster. Its handlers are the same in both cases.

A connection carries one request, a JSON array of a handler's name and arguments, and one response. The server
takes its settings as a JSON argument, prints a line once it listens, and stops when standard input is closed.
"""

import asyncio
import json
import logging
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, closing, suppress
from dataclasses import asdict
from functools import partial
from typing import Any, Final

import casty
from casty import ClusterHandle

from . import actors
from .actors import CALL_SECONDS, Basket, Customer

TRANSIENT_ERRORS: Final = (
    casty.NotExecutedError,
    casty.AskTimeoutError,
    casty.CommitUncertainError,
    casty.SystemStoppedError,
)
"""The errors that a failover or a restart can cause in any call."""

BASKET_ERRORS: Final = (
    casty.ActorFailedError,
    casty.ActorStartError,
    casty.ActorStoppedError,
    casty.NodeUnreachableError,
    actors.FencedError,
)
"""The errors of a call to a shopping basket, a distributed actor, whose node stops or loses its lease."""


async def place_order(cluster: ClusterHandle, name: str, number: int, cents: int, request_id: str) -> object:
    customer = cluster.ref(f"customer/{name}", Customer)
    order = actors.PlaceOrder(number, cents)
    time, deleted = await customer.ask(order, timeout=CALL_SECONDS, idempotency_key=request_id)
    writes = await customer.ask(actors.CountWrites(), timeout=CALL_SECONDS)
    return {"time": time, "deleted": deleted, "writes": writes}


async def inspect_customer(cluster: ClusterHandle, name: str, limit: int) -> object:
    customer = cluster.ref(f"customer/{name}", Customer)
    return asdict(await customer.ask(actors.Inspect(limit), timeout=CALL_SECONDS))


async def is_reference_taken(cluster: ClusterHandle, name: str, number: int) -> object:
    """Try to duplicate order `number` of the customer `name`, and return whether the unique index refused."""
    duplicate = actors.Create(actors.reference_of(name, number), cents=1)
    try:
        await cluster.ref("order/duplicate", actors.Order).ask(duplicate, timeout=CALL_SECONDS)
    except casty.DuplicateError:
        return True
    return False


async def add_item(cluster: ClusterHandle, name: str, number: int, cents: int) -> None:
    await cluster.ref(f"basket/{name}", Basket).ask(actors.AddItem(number, cents), timeout=CALL_SECONDS)


async def list_items(cluster: ClusterHandle, name: str) -> object:
    return await cluster.ref(f"basket/{name}", Basket).ask(actors.ListItems(), timeout=CALL_SECONDS)


async def follower_id(cluster: ClusterHandle) -> object:
    return cluster.follower_id if isinstance(cluster, casty.Client) else None


HANDLERS: Final[dict[str, Callable[..., Awaitable[object]]]] = {
    handler.__name__: handler
    for handler in (place_order, inspect_customer, is_reference_taken, add_item, list_items, follower_id)
}


async def respond(cluster: ClusterHandle, name: str, *arguments: object) -> dict[str, object]:
    """Run the request handler `name`, and return the response as a dict with one key.

    The key is "result" on success, "retry" for an error that a failover can cause, and "error" for any other.
    """
    handler = HANDLERS[name]
    try:
        return {"result": await handler(cluster, *arguments)}
    except Exception as error:
        is_basket_error = handler in (add_item, list_items) and isinstance(error, BASKET_ERRORS)
        if is_basket_error or isinstance(error, TRANSIENT_ERRORS):
            return {"retry": repr(error)}
        logging.exception("%s failed", name)
        return {"error": repr(error)}


async def handle(cluster: ClusterHandle, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError):
        if request := await reader.readline():
            response = await respond(cluster, *json.loads(request))
            writer.write(json.dumps(response).encode())
            await writer.drain()


def open_cluster(options: dict[str, Any]) -> AbstractAsyncContextManager[ClusterHandle]:
    if "tls" in options:
        options["tls"] = casty.TLS(*options["tls"])
    if "directory" in options:
        return casty.embedded(setup=actors.setup_embedded, **options)
    return casty.connect(**options)


async def serve(port: int, options: dict[str, Any]) -> None:
    async with open_cluster(options) as cluster:
        with closing(await asyncio.start_server(partial(handle, cluster), "127.0.0.1", port)):
            print("READY", flush=True)
            await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")
    asyncio.run(serve(*json.loads(sys.argv[1])))
