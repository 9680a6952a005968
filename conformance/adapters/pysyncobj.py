#!/usr/bin/env python3
"""Store adapter for PySyncObj with a journal, wrapped in a small server. Reads go through the log.

Settings are options of SyncObjConf with JSON values, such as `logCompactionMinEntries=100`.
"""

import json
import os
import socket
import sys
from importlib import import_module, metadata
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import Any

*SETTINGS, ROLE = sys.argv[1:]
HOST, HOSTS, DATA = (os.environ[f"STORE_{name}"] for name in ("ADDRESS", "ADDRESSES", "DATA"))

if ROLE == "node":
    sys.path = [path for path in sys.path if not os.path.isfile(f"{path}/pysyncobj.py")]  # not this file
    library: Any = import_module("pysyncobj")

    class Register(library.SyncObjConsumer):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()  # pyright: ignore[reportUnknownMemberType]
            self.values: dict[str, str] = {}

        @library.replicated  # type: ignore[untyped-decorator]
        def perform(self, op: str, key: str, value: str = "", expect: str | None = None) -> object:
            if op == "get":
                return self.values.get(key)
            if is_written := op == "put" or self.values.get(key) == expect:
                self.values[key] = value
            return is_written

    class Handler(StreamRequestHandler):
        def handle(self) -> None:
            result = register.perform(**json.loads(self.rfile.readline()), sync=True, timeout=2)
            self.wfile.write(json.dumps(result).encode())

    options = {name: json.loads(value) for name, value in (each.split("=", 1) for each in SETTINGS)}
    conf = library.SyncObjConf(journalFile=f"{DATA}/journal", fullDumpFile=f"{DATA}/dump", **options)
    others = [f"{host}:4321" for host in HOSTS.split(",") if host != HOST]
    register = Register()
    node = library.SyncObj(f"{HOST}:4321", others, conf, consumers=[register])
    ThreadingTCPServer.allow_reuse_address = True
    ThreadingTCPServer((HOST, 8000), Handler).serve_forever()

print(json.dumps({"name": " ".join(["PySyncObj", metadata.version("pysyncobj"), *SETTINGS]), "cas": True}))
for line in iter(lambda: sys.stdout.flush() or sys.stdin.readline(), ""):
    try:
        with socket.create_connection((HOST, 8000)) as connection:
            connection.sendall(line.encode())
            print(json.dumps({"outcome": "ok", "value": json.load(connection.makefile(encoding="utf-8"))}))
    except Exception as error:
        outcome = "failed" if isinstance(error, ConnectionRefusedError) else "unknown"
        print(json.dumps({"outcome": outcome, "error": repr(error)}))
