#!/usr/bin/env python3
"""Store adapter for ZooKeeper, using kazoo. Set CLASSPATH if the jars are in a nonstandard location.

Each client has a session with one node. ZooKeeper serves reads locally, so the client writes before each
read. `--sync` issues a `sync` instead, and `--local` does neither. All other arguments are added to
zoo.cfg, such as `forceSync=no`.
"""

import json
import os
import subprocess
import sys
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

*SETTINGS, ROLE = sys.argv[1:]
NODE, HOST, HOSTS, DATA = (os.environ[f"STORE_{name}"] for name in ("NODE", "ADDRESS", "ADDRESSES", "DATA"))
JARS = os.environ.get("CLASSPATH", "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar")
JAVA = ["java", "-cp", JARS, "-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"]

if ROLE == "node":
    lines = [f"dataDir={DATA}", "clientPort=2181", "tickTime=200", "initLimit=25", "syncLimit=10"]
    lines += ["admin.enableServer=false", "preAllocSize=1024", *(each for each in SETTINGS if "=" in each)]
    lines += [f"server.{number}={host}:2888:3888" for number, host in enumerate(HOSTS.split(","), 1)]
    Path(DATA, "myid").write_text(NODE, encoding="utf-8")
    Path(DATA, "zoo.cfg").write_text("\n".join(lines), encoding="utf-8")
    os.execvp("java", [*JAVA, "org.apache.zookeeper.server.quorum.QuorumPeerMain", f"{DATA}/zoo.cfg"])

errors: Any = import_module("kazoo.exceptions")


@cache
def session() -> Any:
    client = import_module("kazoo.client").KazooClient(f"{HOST}:2181", timeout=4)
    client.start(timeout=2)
    return client


def read(client: Any, path: str) -> tuple[str | None, int]:
    if "--sync" in SETTINGS:
        client.sync_async(path).get(timeout=2)
    elif "--local" not in SETTINGS:
        client.set_async("/", b"").get(timeout=2)
    with suppress(errors.NoNodeError):
        data, status = client.get_async(path).get(timeout=2)
        return data.decode(), status.version
    return None, -1


def perform(client: Any, op: str, key: str, value: str = "", expect: str | None = None) -> object:
    path = f"/{key}"
    old, version = (None, -1) if op == "put" else read(client, path)
    if op == "get" or old != expect:
        return old if op == "get" else False
    if op == "put" or old is not None:
        with suppress(errors.NoNodeError):
            return bool(client.set_async(path, value.encode(), version).get(timeout=2))
    return bool(client.create_async(path, value.encode()).get(timeout=2))


said = subprocess.check_output([*JAVA, "org.apache.zookeeper.version.VersionInfoMain"], encoding="utf-8")
print(json.dumps({"name": " ".join(["ZooKeeper", said.split()[3], *SETTINGS]), "cas": True}), flush=True)
for line in sys.stdin:
    outcome = "failed"
    try:
        client = session()
        outcome = "unknown"
        result = {"outcome": "ok", "value": perform(client, **json.loads(line))}
    except (errors.BadVersionError, errors.NodeExistsError) as error:  # another client was faster
        result = {"outcome": "failed", "error": repr(error)}
    except Exception as error:
        result = {"outcome": outcome, "error": repr(error)}
    print(json.dumps(result), flush=True)
