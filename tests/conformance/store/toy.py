"""A toy key-value store and its adapter: node 1 keeps a log, and the other nodes forward requests to it.

Each command line argument except the last enables one deliberate fault.
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import Any

*FAULTS, ROLE = sys.argv[1:]
HOST, HOSTS, DATA = (os.environ[f"STORE_{name}"] for name in ("ADDRESS", "ADDRESSES", "DATA"))
LOG = Path(os.environ.get("TOY_FOLDER", DATA), "log")
if ROLE == "node" and "TOY_CONFIGURATION" in os.environ:
    file = os.open(Path(DATA, os.environ["TOY_CONFIGURATION"]), os.O_CREAT | os.O_WRONLY | os.O_DSYNC)
    os.write(file, b"toy")
PRIMARY = HOSTS.split(",")[0]
values: dict[str, str] = {}
forwarded: dict[str, str] = {}
lock = threading.Lock()
answered_at = 0.0


def ask(host: str, request: dict[str, Any], seconds: float) -> Any:
    with socket.create_connection((host, 8000), seconds) as connection:
        connection.sendall(json.dumps([request, time.monotonic()]).encode() + b"\n")
        return json.load(connection.makefile())


def execute(op: str, key: str, value: str = "", expect: str | None = None) -> object:
    if op == "cas" and "early-cas" in FAULTS:
        if values.get(key) != expect:
            return False
        time.sleep(0.005)  # Simulate the delay of replication.
        op = "put"
    with lock:
        if op == "get":
            return values.get(key)
        if op == "cas" and values.get(key) != expect:
            return False
        if "no-log" not in FAULTS:
            with LOG.open("a") as log:
                print(json.dumps([key, value]), file=log, flush=True)
                if "dsync" in FAULTS:
                    os.close(os.open(LOG, os.O_WRONLY | os.O_DSYNC))  # The suite then keeps all of the file.
                elif "no-fsync" not in FAULTS:
                    os.fsync(log)
        values[key] = value
        return True


def forward(request: dict[str, Any], sent: float) -> object:
    global answered_at
    is_read = request["op"] == "get"
    key = request["key"]
    if is_read and "cache" in FAULTS and key in values:
        return values[key]
    if is_read and "cache-if-late" in FAULTS and time.monotonic() - sent > 0.05:
        return values.get(key)  # The request was delayed by a pause.
    if "cas-in-cache" in FAULTS and request.get("expect") and time.monotonic() - sent > 0.05:
        return False  # The request was delayed by a pause, and the cache lacks the expected value.
    if is_read and "dirty-read" in FAULTS and (dirty := forwarded.get(key)):
        return dirty
    if key.startswith("k-") and request["op"] == "put":  # These keys are written once, so no read is stale.
        forwarded[key] = request["value"]
    try:
        result = ask(PRIMARY, request, 0.3 if is_read else 1)
    except TimeoutError:
        if is_read and "cache-if-cut-off" in FAULTS:
            return values.get(key)
        if request["op"] == "cas" and "cas-if-cut-off" in FAULTS and time.monotonic() > answered_at + 2:
            return False
        if "no-quorum" in FAULTS and time.monotonic() > answered_at + 2:
            return execute(**request)
        raise
    finally:
        if not is_read:
            forwarded.pop(key, None)
    answered_at = time.monotonic()
    if is_read and result is not None:
        values[key] = result
    return result


class Handler(StreamRequestHandler):
    def handle(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            request, sent = json.loads(self.rfile.readline())
            self.wfile.write(
                json.dumps(execute(**request) if HOST == PRIMARY else forward(request, sent)).encode()
            )


def fork_behind_wrapper() -> None:
    """Continue in a child with its own session. Like a shell with job control, the parent exits if it stops."""
    if os.fork():
        os.waitpid(-1, os.WUNTRACED)
        sys.exit("the server has stopped or exited")
    os.setsid()


def query_name_server() -> None:
    """Send more DNS queries than the kernel's ICMP rate limits allow, and crash if one times out."""
    for _ in range(200):
        with socket.socket(type=socket.SOCK_DGRAM) as resolver, contextlib.suppress(ConnectionRefusedError):
            resolver.settimeout(5)
            resolver.connect(("192.0.2.1", 53))
            resolver.send(b"query")
            resolver.recv(512)


def node() -> None:
    assert Path(DATA, "../../..").resolve().name == "nodes", "STORES.md tells adapters to share files there"
    if "name-lookups" in FAULTS:
        query_name_server()
    if "wrapper" in FAULTS:
        fork_behind_wrapper()
    if "slow-start" in FAULTS:
        threading.Event().wait()
    if "unsynced-id" in FAULTS:
        if not (name := Path(DATA, "id")).exists():
            name.write_text("1")
        int(name.read_text())
    if "daemon" in FAULTS:
        subprocess.Popen(["sleep", "600"], start_new_session=True)
    if "pid-file" in FAULTS:
        if os.fork():  # Behave like a wrapper script that does not use exec.
            sys.exit(os.wait()[1] != 0)
        # This script runs without site-packages, and so without psutil.
        if (name := Path(DATA, "pid")).exists() and Path("/proc", name.read_text()).exists():
            sys.exit("it runs already")
        name.write_text(str(os.getpid()))
    if "background" in FAULTS and os.fork():
        return
    if "talkative" in FAULTS:
        sys.stderr.write("a line of the log\n" * 500_000)
    if "stale-lock" in FAULTS and HOSTS.endswith(HOST):
        Path(DATA, "lock").touch(exist_ok=False)
    if "no-node" in FAULTS:
        sys.exit("the port is missing")
    with contextlib.suppress(FileNotFoundError):
        values.update(map(json.loads, LOG.read_text().splitlines()))
    ThreadingTCPServer.allow_reuse_address = True
    ThreadingTCPServer.request_queue_size = 100
    ThreadingTCPServer((HOST, 8000), Handler).serve_forever()


def client() -> None:
    if "helper" in FAULTS:
        subprocess.Popen(["sleep", "600"], start_new_session=True)
    greeting = {"name": "toy", "cas": "no-cas" not in FAULTS, "operations": ["remove"] * ("no-add" in FAULTS)}
    print("connecting" if "chatty" in FAULTS else json.dumps(greeting))
    sys.stdout.flush()
    is_broken = False
    for request in map(json.loads, sys.stdin):
        is_load = request["key"].startswith("k")
        op = request["op"]
        answer: dict[str, object]
        try:
            if is_broken or (is_load and op != "get" and "read-only" in FAULTS):
                raise ConnectionRefusedError
            if op == "cas" and "refuses-cas" in FAULTS:
                raise ConnectionRefusedError
            # Keys of `contention`.
            if op == "cas" and "refuses-rivals" in FAULTS and request["key"][1:].isdigit():
                raise ConnectionRefusedError
            answer = {"outcome": "ok", "value": ask(HOST, request, 60)}
        except (OSError, ValueError) as error:
            answer = {"outcome": "failed" if isinstance(error, ConnectionRefusedError) else "unknown"}
            answer["error"] = type(error).__name__
            is_broken = is_load and "one-connection" in FAULTS
        if is_load and "crash" in FAULTS:
            raise RuntimeError("an uncaught error")
        if is_load and op == "cas" and "says-failed" in FAULTS:
            answer = {"outcome": "failed"}
        if op == "cas" and "number" in FAULTS:
            answer["value"] = 1
        if op == "get" and "empty" in FAULTS:
            answer["value"] = answer.get("value") or ""
        copies = 2 if is_load and op == "get" and "twice" in FAULTS else 1
        print(f"{json.dumps(answer)}\n" * copies, end="", flush=True)


if __name__ == "__main__":
    node() if ROLE == "node" else client()
