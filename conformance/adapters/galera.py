#!/usr/bin/env python3
"""Store adapter for MariaDB Galera Cluster. Arguments, such as `--wsrep-sync-wait=0`, are passed to mariadbd.

It needs PyMySQL and the Debian packages mariadb-server, galera-4 and rsync.
"""

import json
import os
import re
import subprocess
import sys
from importlib import import_module
from typing import Any, NoReturn

*SETTINGS, ROLE = sys.argv[1:]
NODE, HOST, HOSTS, DATA = (os.environ[f"STORE_{name}"] for name in ("NODE", "ADDRESS", "ADDRESSES", "DATA"))
MARIADBD = "/usr/sbin/mariadbd"
SCHEMA = """CREATE DATABASE mysql;
CREATE DATABASE store;
CREATE TABLE store.kv (k VARCHAR(255) PRIMARY KEY, v TEXT);
"""
# Detect failures within the suite's deadlines, and keep waiting for a quorum after a restart.
TIMEOUTS = (
    "evs.suspect_timeout=PT3S;evs.inactive_timeout=PT6S;evs.install_timeout=PT4S;pc.wait_prim_timeout=PT1H"
)
SAFE = ["--wsrep-sync-wait=7", "--innodb-flush-log-at-trx-commit=1", "--wsrep-retry-autocommit=0"]


def run_node() -> NoReturn:
    """Create or recover the node's database, then replace this process with the server."""
    # As root, Galera's rsync would switch to the user nobody, which does not exist in the suite's namespace.
    server = ["unshare", "--map-user=1", "--map-group=1", MARIADBD, "--no-defaults", f"--datadir={DATA}"]
    server += [f"--socket=@galera{NODE}", "--skip-grant-tables", "--skip-name-resolve"]
    server += ["--binlog-format=row", "--innodb-log-file-size=4M"]
    galera = ["--wsrep-on", "--wsrep-provider=/usr/lib/galera/libgalera_smm.so"]
    galera += [f"--wsrep-node-address={HOST}", f"--wsrep-cluster-address=gcomm://{HOSTS}"]
    galera += [f"--wsrep-provider-options={TIMEOUTS};gcache.size=4M", *SAFE, *SETTINGS]
    if os.path.exists(f"{DATA}/grastate.dat"):  # After a crash, only InnoDB knows the last committed position.
        recovery = subprocess.run([*server, *galera, "--wsrep-recover"], capture_output=True, encoding="utf-8")
        print(recovery.stderr, file=sys.stderr, flush=True)
        if position := re.search(r"Recovered position: (\S+)", recovery.stderr):
            galera.append(f"--wsrep-start-position={position[1]}")
    elif NODE == "1":  # The other nodes copy this node's files when they join.
        subprocess.run([*server, "--bootstrap", *SETTINGS], input=SCHEMA, encoding="utf-8", check=True)
        galera.append("--wsrep-new-cluster")
    os.execvp("unshare", [*server, *galera])


def perform(cursor: Any, op: str, key: str, value: str = "", expect: str | None = None) -> object:
    """Execute a `get`, `put` or `cas` as a single SQL statement, and return its result."""
    if op == "get":
        found = cursor.execute("SELECT v FROM store.kv WHERE k = %s", [key])
        return cursor.fetchone()[0] if found else None
    if op == "put":
        upsert = "INSERT INTO store.kv VALUES (%s, %s) ON DUPLICATE KEY UPDATE v = %s"
        return cursor.execute(upsert, [key, value, value])
    if expect is None:
        return cursor.execute("INSERT IGNORE INTO store.kv VALUES (%s, %s)", [key, value]) == 1
    return cursor.execute("UPDATE store.kv SET v = %s WHERE k = %s AND v = %s", [value, key, expect]) == 1


if ROLE == "node":
    run_node()

pymysql = import_module("pymysql")
version = subprocess.check_output([MARIADBD, "--version"], encoding="utf-8").split()[2].split("-")[0]
print(json.dumps({"name": " ".join(["MariaDB Galera", version, *SETTINGS]), "cas": True}), flush=True)
connection: Any = None
for request in map(json.loads, sys.stdin):
    try:
        if connection is None:
            connection = pymysql.connect(host=HOST, autocommit=True, read_timeout=2.5, ssl_disabled=True)
        result = {"outcome": "ok", "value": perform(connection.cursor(), **request)}
    except pymysql.Error as error:  # Without a connection, nothing was sent.
        result = {"outcome": "failed" if connection is None else "unknown", "error": repr(error)}
        connection = None
    print(json.dumps(result), flush=True)
