#!/usr/bin/env python3
"""etcd, through its JSON gateway. `--serializable` makes reads local; etcd gets all other settings."""

import json
import os
import subprocess
import sys
from base64 import b64decode, b64encode
from http.client import HTTPConnection
from typing import Any

*SETTINGS, ROLE = sys.argv[1:]
NODE, HOST, HOSTS, DATA = (os.environ[f"STORE_{name}"] for name in ("NODE", "ADDRESS", "ADDRESSES", "DATA"))


def call(path: str, **body: object) -> Any:
    connection = HTTPConnection(HOST, 2379)
    connection.request("POST", f"/v3/kv/{path}", json.dumps(body))
    answer = json.load(response := connection.getresponse())
    if response.status != 200:
        raise RuntimeError(answer)
    return answer


def perform(op: str, key: str, value: str = "", expect: str | None = None) -> object:
    key, value, old = (b64encode(text.encode()).decode() for text in (key, value, expect or ""))
    if op == "get":
        found = call("range", key=key, serializable="--serializable" in SETTINGS).get("kvs")
        return b64decode(found[0]["value"]).decode() if found else None
    if op == "put":
        return call("put", key=key, value=value)
    test = {"target": "VERSION", "version": 0} if expect is None else {"target": "VALUE", "value": old}
    write = {"requestPut": {"key": key, "value": value}}
    return call("txn", compare=[{"key": key, **test}], success=[write]).get("succeeded", False)


if ROLE == "node":
    cluster = ",".join(f"n{number}=http://{host}:2380" for number, host in enumerate(HOSTS.split(","), 1))
    command = ["etcd", f"--name=n{NODE}", f"--data-dir={DATA}", f"--initial-cluster={cluster}"]
    command += [f"--{flag}-peer-urls=http://{HOST}:2380" for flag in ("listen", "initial-advertise")]
    command += [f"--{flag}-client-urls=http://{HOST}:2379" for flag in ("listen", "advertise")]
    os.execvp("etcd", [*command, *(each for each in SETTINGS if each != "--serializable")])

version = subprocess.check_output(["etcd", "--version"], encoding="utf-8").split()[2]
print(json.dumps({"name": " ".join(["etcd", version, *SETTINGS]), "cas": True}), flush=True)
for line in sys.stdin:
    try:
        result = {"outcome": "ok", "value": perform(**json.loads(line))}
    except ConnectionRefusedError as error:  # nothing was sent
        result = {"outcome": "failed", "error": repr(error)}
    except Exception as error:
        result = {"outcome": "unknown", "error": repr(error)}
    print(json.dumps(result), flush=True)
