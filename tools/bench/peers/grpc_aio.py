"""`grpc.aio`, with the document and the pydantic models as JSON text, and the orders as protobuf messages.

Both sides convert between the wire and the application's own objects, as they do with Casty.
"""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import grpc
from pydantic import TypeAdapter

from bench.payloads import (
    Line,
    Order,
    Statement,
    User,
    echoing,
    make_document,
    make_orders,
    make_statement,
    make_users,
)
from bench.worker import Options, Worker, start_worker

PROTOS: Final = grpc.protos("bench/peers/orders.proto")
USERS_ADAPTER: Final = TypeAdapter(list[User])
STATEMENT_ADAPTER: Final = TypeAdapter(Statement)


def encode_document(document: object) -> bytes:
    return json.dumps(document).encode()


def encode_orders(orders: list[Order]) -> bytes:
    message = PROTOS.Orders()
    for order in orders:
        lines = message.orders.add(id=order.id, customer=order.customer).lines
        for line in order.lines:
            lines.add(sku=line.sku, quantity=line.quantity, price=line.price)
    data: bytes = message.SerializeToString()
    return data


def decode_orders(data: bytes) -> list[Order]:
    return [
        Order(order.id, order.customer, [Line(line.sku, line.quantity, line.price) for line in order.lines])
        for order in PROTOS.Orders.FromString(data).orders
    ]


@asynccontextmanager
async def echo(options: Options) -> AsyncIterator[Worker]:
    async with (
        await start_worker("grpc_aio", "server", options) as child,
        grpc.aio.insecure_channel(child.listen) as channel,
    ):
        echo_document = channel.unary_unary("/Echo/Document", encode_document, json.loads)
        echo_orders = channel.unary_unary("/Echo/Orders", encode_orders, decode_orders)
        echo_users = channel.unary_unary("/Echo/Users", USERS_ADAPTER.dump_json, USERS_ADAPTER.validate_json)
        echo_statement = channel.unary_unary(
            "/Echo/Statement", STATEMENT_ADAPTER.dump_json, STATEMENT_ADAPTER.validate_json
        )
        workloads = {
            "document": await echoing(echo_document, make_document()),
            "dataclasses": await echoing(echo_orders, make_orders()),
            "models": await echoing(echo_users, make_users()),
            "validators": await echoing(echo_statement, make_statement()),
        }
        yield Worker(workloads, others={"server": [child.pid]})


@asynccontextmanager
async def server(options: Options) -> AsyncIterator[Worker]:
    async def reply(request: object, context: Any) -> object:
        return request

    methods = {
        "Document": grpc.unary_unary_rpc_method_handler(reply, json.loads, encode_document),
        "Orders": grpc.unary_unary_rpc_method_handler(reply, decode_orders, encode_orders),
        "Users": grpc.unary_unary_rpc_method_handler(
            reply, USERS_ADAPTER.validate_json, USERS_ADAPTER.dump_json
        ),
        "Statement": grpc.unary_unary_rpc_method_handler(
            reply, STATEMENT_ADAPTER.validate_json, STATEMENT_ADAPTER.dump_json
        ),
    }
    listener = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Echo", methods)])
    port = listener.add_insecure_port("127.0.0.1:0")
    await listener.start()
    try:
        yield Worker(ready=f"127.0.0.1:{port}")
    finally:
        await listener.stop(None)
