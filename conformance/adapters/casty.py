#!/usr/bin/env python3
"""Store adapter for Casty, with one replicated actor per key.

`cas` requests go through `casty.connect`, which finds the leader. The node handles all other requests
itself, so they also exercise partitioned nodes. Arguments are DistributedActorSystem options with JSON
values, such as `snapshot_every=100`.
"""

import asyncio
import json
import logging
import os
import socket
import sys
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any

sys.path = [path for path in sys.path if not os.path.isfile(f"{path}/casty.py")]  # not this file
try:
    import casty
except ModuleNotFoundError as error:
    sys.exit(f"{error}: this adapter needs the Casty library; run `pip install .` in a checkout of Casty")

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


def answer_for(error: Exception) -> dict[str, object]:
    is_certain = isinstance(error, casty.NotExecutedError | ConnectionRefusedError)
    return {"outcome": "failed" if is_certain else "unknown", "error": repr(error)}


async def perform(request: dict[str, Any]) -> object:
    match request["op"]:
        case "leader":
            return system.is_leader
        case "snapshot":
            return await system.create_snapshot()
        case "transfer":
            await system.transfer_leadership(str(request["node"]), timeout=2)
        case "add" | "remove" as op:
            await system.change_members(**{op: [str(request["node"])]}, timeout=2)
        case op:
            ref = system.ref(f"register/{request['key']}", Register)
            return await ref.ask(Get() if op == "get" else request, timeout=2)
    return None


async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        try:
            answer = {"outcome": "ok", "value": await perform(json.loads(await reader.readline()))}
        except Exception as error:
            answer = answer_for(error)
        writer.write(json.dumps(answer).encode())


async def serve() -> None:
    await asyncio.start_server(handle, HOST, 8002)
    await system.serve()


def send(request: dict[str, Any]) -> Any:
    if request["op"] == "cas":
        return {
            "outcome": "ok",
            "value": client.ref(f"register/{request['key']}", Register).ask(request, timeout=2),
        }
    with socket.create_connection((HOST, 8002)) as connection:
        connection.sendall(json.dumps(request).encode() + b"\n")
        return json.load(connection.makefile())


if ROLE == "node":
    logging.basicConfig(level="INFO", format="%(asctime)s %(message)s")
    seeds = [f"{host}:8001" for host in HOSTS.split(",")]
    options: dict[str, Any] = {
        "expected_cluster_size": len(seeds),
        "join_only": os.environ["STORE_JOINS"] != "0",
        "insecure": True,  # The clients run on another host of the suite's private network.
    }
    options["kept_entries"] = 10  # so a node that lags needs the snapshot
    options |= {name: json.loads(value) for name, value in (each.split("=", 1) for each in SETTINGS)}
    system = casty.DistributedActorSystem(HOST, 8001, seeds, node_id=NODE, persistence_dir=DATA, **options)
    system.replicate("register", Register)
    asyncio.run(serve())
else:
    client = casty.connect_blocking([f"{HOST}:8001"])
    name = " ".join(["Casty", casty.__version__, *SETTINGS])
    operations = ["leader", "snapshot", "transfer", "remove", "add"]
    print(json.dumps({"name": name, "cas": True, "operations": operations}), flush=True)
    for request in map(json.loads, sys.stdin):
        try:
            print(json.dumps(send(request)), flush=True)
        except (casty.CastyError, OSError, ValueError) as error:
            print(json.dumps(answer_for(error)), flush=True)
