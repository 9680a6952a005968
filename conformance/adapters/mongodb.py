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
DEFAULTS = {
    "w": "majority",  # a failover can roll back a write that only the primary has
    "readConcernLevel": "linearizable",  # weaker levels let a deposed primary return stale values
    "retryWrites": "false",  # the suite must see the outcome of each attempt
    "timeoutMS": "2000",  # the suite kills a client that takes 3 seconds
    "directConnection": "true",  # otherwise the driver would choose the primary, whatever this node reports
}
OPTIONS = DEFAULTS | dict(setting.split("=", 1) for setting in SETTINGS)

if ROLE == "node":
    command = ["mongod", "--replSet=rs", f"--bind_ip={HOST}", f"--dbpath={DATA}", "--nounixsocket", "--quiet"]
    # The default sizes assume that each node has a machine to itself.
    os.execvp("mongod", [*command, "--oplogSize=50", "--wiredTigerCacheSizeGB=0.25"])


@cache
def connect(address: str) -> Any:
    query = "&".join(f"{name}={value}" for name, value in OPTIONS.items())
    return import_module("pymongo").MongoClient(f"mongodb://{address}/?{query}")


def open_collection() -> Any:
    """Return the collection on the primary, or raise if none is known. Node 1 initiates the replica set."""
    admin = connect(HOST).admin
    hello = admin.command("hello")
    if "setName" not in hello and NODE == "1":
        members = [{"_id": number, "host": host} for number, host in enumerate(HOSTS.split(","))]
        # With the default election timeout of 10 seconds, a short fault would cause no failover.
        timing = {"electionTimeoutMillis": 2000, "heartbeatIntervalMillis": 500}
        admin.command("replSetInitiate", {"_id": "rs", "members": members, "settings": timing})
    return connect(hello["primary"]).store.values


def perform(collection: Any, op: str, key: str, value: str = "", expect: str | None = None) -> object:
    if op == "get":
        document = collection.find_one({"_id": key})
        return document["value"] if document else None
    if op == "put":
        return collection.update_one({"_id": key}, {"$set": {"value": value}}, upsert=True).acknowledged
    stored = {"$ifNull": ["$value", None]}  # a missing field would not equal null
    value_if_expected = {"$cond": [{"$eq": [stored, expect]}, value, stored]}
    # `attempt` makes a failed comparison write, too. Otherwise it would be a local read, which can be stale.
    update = [{"$set": {"value": value_if_expected, "attempt": value}}]
    before = collection.find_one_and_update({"_id": key}, update, upsert=True)
    old_value = before["value"] if before else None
    return old_value == expect


version = subprocess.check_output(["mongod", "--version"], encoding="utf-8").split()[2].lstrip("v")
print(json.dumps({"name": " ".join(["MongoDB", version, *SETTINGS]), "cas": True}), flush=True)
for line in sys.stdin:
    outcome_on_error = "failed"  # the request has not been sent yet
    try:
        collection = open_collection()
        outcome_on_error = "unknown"  # from here on, a write may take effect despite an error
        result = {"outcome": "ok", "value": perform(collection, **json.loads(line))}
    except Exception as error:
        result = {"outcome": outcome_on_error, "error": repr(error)}
    print(json.dumps(result), flush=True)
