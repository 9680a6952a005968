#!/usr/bin/env python3
"""Casty as its users run it: a replicated actor for each key, and a light client.

Settings are options of DistributedActorSystem with JSON values, such as `snapshot_every=100`.
"""

import asyncio
import json
import logging
import os
import sys
from dataclasses import dataclass
from typing import Any

sys.path = [path for path in sys.path if not os.path.isfile(f"{path}/casty.py")]  # not this file
import casty  # noqa: E402

*SETTINGS, ROLE = sys.argv[1:]
NODE, HOST, HOSTS, DATA = (os.environ[f"STORE_{name}"] for name in ("NODE", "ADDRESS", "ADDRESSES", "DATA"))


@dataclass(frozen=True)
class Get(casty.Query[str | None]): ...


class Register(casty.ReplicatedActor[Any]):
    def __init__(self) -> None:
        self.value: str | None = None

    async def receive(self, msg: Get | dict[str, str | None], ctx: casty.ReplicatedContext[Any]) -> None:
        if isinstance(msg, Get):
            ctx.reply(self.value)
        else:
            is_written = msg["op"] == "put" or self.value == msg["expect"]
            self.value = msg["value"] if is_written else self.value
            ctx.reply(is_written)


if ROLE == "node":
    logging.basicConfig(level="INFO", format="%(asctime)s %(message)s")
    options = {name: json.loads(value) for name, value in (each.split("=", 1) for each in SETTINGS)}
    seeds = [f"{host}:8001" for host in HOSTS.split(",")]
    system = casty.DistributedActorSystem(HOST, 8001, seeds, node_id=NODE, persistence_dir=DATA, **options)
    system.replicate("register", Register)
    asyncio.run(system.serve())
else:
    client = casty.connect_blocking([f"{HOST}:8001"])
    print(json.dumps({"name": " ".join(["Casty", casty.__version__, *SETTINGS]), "cas": True}), flush=True)
    for request in map(json.loads, sys.stdin):
        try:
            ref = client.ref(f"register/{request['key']}", Register)
            answer = {
                "outcome": "ok",
                "value": ref.ask(Get() if request["op"] == "get" else request, timeout=2),
            }
        except casty.CastyError as error:
            is_certain = isinstance(error, casty.NotExecutedError)
            answer = {"outcome": "failed" if is_certain else "unknown", "error": repr(error)}
        print(json.dumps(answer), flush=True)
