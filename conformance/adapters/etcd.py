#!/usr/bin/env python3
"""Store adapter for etcd, using its JSON gateway.

`--serializable` selects local reads. All other arguments are passed to etcd.
"""

import json
import os
import subprocess
import sys
import time
from base64 import b64decode, b64encode
from contextlib import suppress
from http.client import HTTPConnection
from typing import Any

*SETTINGS, ROLE = sys.argv[1:]
NODE, HOST, HOSTS, DATA = (os.environ[f"STORE_{name}"] for name in ("NODE", "ADDRESS", "ADDRESSES", "DATA"))
URLS = [f"http://{host}:2380" for host in HOSTS.split(",")]


def call(path: str, host: str = HOST, seconds: float | None = None, **body: object) -> Any:
    connection = HTTPConnection(host, 2379, seconds)
    connection.request("POST", f"/v3/{path}", json.dumps(body))
    answer = json.load(response := connection.getresponse())
    if response.status != 200:
        raise RuntimeError(answer)
    return answer


def perform(op: str, key: str, value: str = "", expect: str | None = None) -> object:
    key, value, old = (b64encode(text.encode()).decode() for text in (key, value, expect or ""))
    if op == "get":
        found = call("kv/range", key=key, serializable="--serializable" in SETTINGS).get("kvs")
        return b64decode(found[0]["value"]).decode() if found else None
    if op == "put":
        return call("kv/put", key=key, value=value)
    test = {"target": "VERSION", "version": 0} if expect is None else {"target": "VALUE", "value": old}
    write = {"requestPut": {"key": key, "value": value}}
    return call("kv/txn", compare=[{"key": key, **test}], success=[write]).get("succeeded", False)


def members(host: str = HOST) -> dict[str, Any]:
    return {each["peerURLs"][0]: each for each in call("cluster/member/list", host, 2)["members"]}


def manage(op: str, node: int = 1) -> object:
    if op == "leader":
        status = call("maintenance/status")
        return status.get("leader") == status["header"]["member_id"]
    if op == "snapshot":  # no request makes a snapshot of Raft; --snapshot-count does
        return call("maintenance/defragment")
    if op == "transfer":
        return call("maintenance/transfer-leadership", targetID=members()[URLS[node - 1]]["ID"])
    call("kv/range", key="AA==")  # after a linearizable read, the list of members is current
    member = members().get(URLS[node - 1])
    if op == "add":
        return member or call("cluster/member/add", peerURLs=[URLS[node - 1]])
    return member and call("cluster/member/remove", ID=member["ID"])


def wait_until_added() -> list[str]:
    """Wait until this node has been added to the cluster again, and return the peer URLs of all members.

    A newly added member is recognizable because it has no name until its first start.
    """
    while True:
        for host in HOSTS.split(","):
            with suppress(Exception):
                if "name" not in (found := members(host))[URLS[int(NODE) - 1]]:
                    return list(found)
        time.sleep(0.1)


if ROLE == "node":
    is_new = os.environ["STORE_JOINS"] != "0" and not os.path.exists(f"{DATA}/member/wal")
    cluster = ",".join(f"n{URLS.index(url) + 1}={url}" for url in (wait_until_added() if is_new else URLS))
    command = ["etcd", f"--name=n{NODE}", f"--data-dir={DATA}", f"--initial-cluster={cluster}"]
    command += [f"--{flag}-peer-urls=http://{HOST}:2380" for flag in ("listen", "initial-advertise")]
    command += [f"--{flag}-client-urls=http://{HOST}:2379" for flag in ("listen", "advertise")]
    command += ["--initial-cluster-state=existing"] * is_new
    os.execvp("etcd", [*command, *(each for each in SETTINGS if each != "--serializable")])

version = subprocess.check_output(["etcd", "--version"], encoding="utf-8").split()[2]
operations = ["leader", "snapshot", "transfer", "remove", "add"]
print(
    json.dumps({"name": " ".join(["etcd", version, *SETTINGS]), "cas": True, "operations": operations}),
    flush=True,
)
for request in map(json.loads, sys.stdin):
    try:
        result = {"outcome": "ok", "value": (perform if "key" in request else manage)(**request)}
    except ConnectionRefusedError as error:  # nothing was sent
        result = {"outcome": "failed", "error": repr(error)}
    except Exception as error:
        result = {"outcome": "unknown", "error": repr(error)}
    print(json.dumps(result), flush=True)
