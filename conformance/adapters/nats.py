#!/usr/bin/env python3
"""Store adapter for a NATS JetStream bucket, with leader reads. Arguments are passed to nats-server."""

import json
import os
import socket
import subprocess
import sys
from base64 import b64decode
from typing import Any

*SETTINGS, ROLE = sys.argv[1:]
NODE, HOST, HOSTS, DATA = (os.environ[f"STORE_{name}"] for name in ("NODE", "ADDRESS", "ADDRESSES", "DATA"))
BUCKET = {"name": "KV_b", "subjects": ["$KV.b.>"], "num_replicas": 3, "max_msgs_per_subject": 1}
NO_MESSAGE = 10037


def call(subject: str, body: str, header: str = "") -> Any:
    head = f"NATS/1.0\r\n{header}\r\n"
    inbox = f"_INBOX.{os.urandom(8).hex()}"
    with socket.create_connection((HOST, 4222)) as connection, connection.makefile("rb") as lines:
        text = f'CONNECT {{"headers":true,"no_responders":true,"verbose":false}}\r\nSUB {inbox} 1\r\n'
        text += f"HPUB {subject} {inbox} {len(head)} {len(head + body)}\r\n{head}{body}\r\n"
        connection.sendall(text.encode())
        reply = next(line for line in lines if line.startswith((b'{"', b"NATS/1.0 503")))
    if reply.startswith(b"NATS") and subject.startswith("$KV"):  # no responders: the bucket may not exist yet
        call("$JS.API.STREAM.CREATE.KV_b", json.dumps(BUCKET))
    if (answer := json.loads(reply)).get("error", {}).get("err_code", 0) not in (0, NO_MESSAGE):
        raise RuntimeError(reply)
    return answer


def perform(op: str, key: str, value: str = "", expect: str | None = None) -> object:
    subject = f"$KV.b.{key.replace('.', '_')}"
    if op == "put":
        return call(subject, value)
    found = call("$JS.API.STREAM.MSG.GET.KV_b", json.dumps({"last_by_subj": subject})).get("message")
    old = b64decode(found["data"]).decode() if found else None
    header = f"Nats-Expected-Last-Subject-Sequence: {found['seq'] if found else 0}\r\n"
    return old if op == "get" else old == expect and "seq" in call(subject, value, header)


if ROLE == "node":
    routes = ",".join(f"nats://{host}:6222" for host in HOSTS.split(","))
    cluster = ["-cluster_name=c", f"-cluster=nats://{HOST}:6222", f"-routes={routes}"]
    os.execvp("nats-server", ["nats-server", "-js", f"-sd={DATA}", f"-n=n{NODE}", *cluster, *SETTINGS])

version = subprocess.check_output(["nats-server", "-v"], encoding="utf-8").split()[1]
print(json.dumps({"name": " ".join(["NATS JetStream", version, *SETTINGS]), "cas": True}), flush=True)
for line in sys.stdin:
    try:
        result = {"outcome": "ok", "value": perform(**json.loads(line))}
    except Exception as error:  # also a conflict of revisions, which does not prove another value
        result = {"outcome": "unknown", "error": repr(error)}
    print(json.dumps(result), flush=True)
