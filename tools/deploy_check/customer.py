"""A customer of the shop example. The Kubernetes check runs this file in a pod, with `python -c`.

The argument `order` places one order per second, without retries, and prints each outcome as a line of JSON.
The argument `list` prints the keys of the stored orders.
"""

import asyncio
import importlib
import json
import sys
import time
import uuid
from typing import Final

import aiohttp

import casty

URL: Final = "http://shop-web:8000/customers/ann"
CART: Final = {"items": {"tea": 1}, "card": "visa", "address": "Rome"}
MAX_ORDERS: Final = 3600
"""Ends the traffic after an hour if the check has failed, because the process outlives `kubectl exec`."""


async def place_order() -> None:
    started = time.time()
    headers = {"Idempotency-Key": uuid.uuid4().hex}
    key = None
    try:
        async with aiohttp.request(
            "POST", f"{URL}/orders", json=CART, headers=headers, raise_for_status=True
        ) as response:
            ((key, summary),) = (await response.json()).items()
            status = summary["status"]
    except (aiohttp.ClientError, TimeoutError) as error:
        status = str(error)
    print(json.dumps({"key": key, "status": status, "started": started, "finished": time.time()}), flush=True)


async def place_orders() -> None:
    shop = importlib.import_module("shop")  # installed only in the image
    async with casty.connect() as client:
        await client.ref("stock/tea", shop.Stock).ask(shop.Add(MAX_ORDERS), timeout=60)
    async with asyncio.TaskGroup() as tasks:
        for _ in range(MAX_ORDERS):
            tasks.create_task(place_order())
            await asyncio.sleep(1)


async def list_orders() -> None:
    # New orders shift the pages, which repeats some keys but skips none.
    offset = 0
    while True:
        async with aiohttp.request("GET", f"{URL}/history?offset={offset}", raise_for_status=True) as response:
            orders = (await response.json())["orders"]
        if not orders:
            return
        print(*orders, sep="\n")
        offset += len(orders)


if __name__ == "__main__":
    asyncio.run(place_orders() if sys.argv[1] == "order" else list_orders())
