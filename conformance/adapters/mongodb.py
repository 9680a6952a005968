#!/usr/bin/env python3
"""Store adapter for a MongoDB replica set. Each client uses the primary that its node reports.

Settings are options of a connection string, such as `w=1` or `readConcernLevel=local`.
"""

import json
import os
import subprocess
import sys
from functools import cache
from importlib import import_module
from typing import Any

*SETTINGS, ROLE = sys.argv[1:]
NODE, HOST, HOSTS, DATA = (os.environ[f"STORE_{name}"] for name in ("NODE", "ADDRESS", "ADDRESSES", "DATA"))
SAFE = {"w": "majority", "readConcernLevel": "linearizable", "retryWrites": "false", "timeoutMS": "2000"}
OPTIONS = SAFE | {"directConnection": "true"} | dict(each.split("=", 1) for each in SETTINGS)

if ROLE == "node":
    command = ["mongod", "--replSet=rs", f"--bind_ip={HOST}", f"--dbpath={DATA}", "--nounixsocket", "--quiet"]
    os.execvp("mongod", [*command, "--oplogSize=50", "--wiredTigerCacheSizeGB=0.25"])


@cache
def connect(address: str) -> Any:
    query = "&".join(map("=".join, OPTIONS.items()))
    return import_module("pymongo").MongoClient(f"mongodb://{address}/?{query}")


def collection() -> Any:
    hello = (admin := connect(HOST).admin).command("hello")
    if "setName" not in hello and NODE == "1":
        members = [{"_id": number, "host": host} for number, host in enumerate(HOSTS.split(","))]
        timing = {"electionTimeoutMillis": 2000, "heartbeatIntervalMillis": 500}
        admin.command("replSetInitiate", {"_id": "rs", "members": members, "settings": timing})
    return connect(hello["primary"]).store.values


def perform(values: Any, op: str, key: str, value: str = "", expect: str | None = None) -> object:
    if op == "get":
        return (values.find_one({"_id": key}) or {"value": None})["value"]
    if op == "put":
        return values.update_one({"_id": key}, {"$set": {"value": value}}, upsert=True).acknowledged
    old = {"$ifNull": ["$value", None]}
    new = {"$cond": [{"$eq": [old, expect]}, value, old]}
    change = [{"$set": {"value": new, "attempt": value}}]  # a cas that writes nothing would be a local read
    return (values.find_one_and_update({"_id": key}, change, upsert=True) or {"value": None})["value"] == expect


version = subprocess.check_output(["mongod", "--version"], encoding="utf-8").split()[2].lstrip("v")
print(json.dumps({"name": " ".join(["MongoDB", version, *SETTINGS]), "cas": True}), flush=True)
for line in sys.stdin:
    outcome = "failed"
    try:
        values = collection()
        outcome = "unknown"
        result = {"outcome": "ok", "value": perform(values, **json.loads(line))}
    except Exception as error:
        result = {"outcome": outcome, "error": repr(error)}
    print(json.dumps(result), flush=True)
