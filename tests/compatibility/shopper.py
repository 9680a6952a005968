"""A customer of the example shop that runs on 0.3 and later: `shopper.py COMMAND [ARGUMENT...]`."""

from __future__ import annotations

import asyncio
import os
import sys
from importlib import import_module

import casty


async def use_shop(command: str, orders: list[str]) -> None:
    shop = import_module("shop")  # Each release supplies its own copy.
    seeds = os.environ["CASTY_SEEDS"].split(",")
    if command == "non-member":
        async with casty.DistributedActorSystem("127.0.0.1", 0, seeds, member=False) as system:
            await system.ref("stock/tea", shop.Stock).ask(shop.Add(1), timeout=5)
        return
    async with casty.connect(seeds) as client:
        await client.wait_ready()
        for name in orders:
            order = client.ref(f"order/{name}", shop.Order)
            if command == "order":
                await order.ask(shop.Checkout("ada", {"tea": 1}, "visa", "home"), timeout=60)
                continue
            while (summary := await order.ask(shop.Show(), timeout=60)).status in ("paying", "booking"):
                await asyncio.sleep(0.1)
            print(name, summary.status, summary.tracking)
        stock = client.ref("stock/tea", shop.Stock)
        await stock.ask(shop.Add(100), idempotency_key="restock", timeout=60)  # Only the first run adds any.
        print("stock", await stock.ask(shop.Amount(), timeout=60))


if __name__ == "__main__":
    asyncio.run(use_shop(sys.argv[1], sys.argv[2:]))
