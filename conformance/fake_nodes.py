"""Deliberately broken nodes, used to test the suite itself.

`python -m conformance.fake_nodes NAME` starts the node defined by the function NAME. Each one breaks a
single rule and implements just enough of the launch contract for a case to reach the bug.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Final

from conformance.wire.batch import REQUESTS_VERSION
from conformance.wire.frame import FrameReader
from conformance.wire.message import Message, PayloadError, decode, encode, message

type Handler = Callable[[socket.socket], None]
type Decision = Callable[[Message], bool]

STORE = os.urandom(16)
BOOT = os.urandom(16)
NODE_ID: Final = os.environ.get("CF_NODE_ID", "n1")
VOTES: Final[dict[int, str]] = {}


def always_grants() -> None:
    """Run a node that grants every vote and accepts all entries."""
    run(follower())


def always_agrees() -> None:
    """Run a node that votes once per term, but accepts entries without checking the previous entry."""

    def votes(request: Message) -> bool:
        if request.kind == "PRE_VOTE_REQUEST":
            return True
        return VOTES.setdefault(request["term"], request.name) == request.name

    run(follower(votes))


def omits_nil_fields() -> None:
    """Run a node that answers each request to `$kv` with a success that lacks its nil `value`."""
    run(follower(kv_answer={"ok": True, "index": 2, "term": 1}))


def accept_and_close() -> None:
    """Run a node that closes each connection immediately."""

    def close(connection: socket.socket) -> None:
        connection.shutdown(socket.SHUT_WR)
        while connection.recv(65536):
            pass  # unread data would turn the FIN into a RST

    run(close)


def deaf() -> None:
    """Run a node that accepts connections, but never reads or writes."""
    run(lambda _: _sleep())


def echo_all() -> None:
    """Run a node that sends back all the bytes that it receives."""

    def echo(connection: socket.socket) -> None:
        while data := connection.recv(65536):
            connection.sendall(data)

    run(echo)


def speaks_garbage() -> None:
    """Run a node that answers each connection with an HTTP error instead of frames."""

    def babble(connection: socket.socket) -> None:
        connection.sendall(b"HTTP/1.1 400 Bad Request\r\nServer: \x1b[31mnobody\x1b[0m\r\n\r\n" * 4)
        while connection.recv(65536):
            pass

    run(babble)


def exits_at_once() -> None:
    """Exit with status 3 before printing the READY line."""
    print("cannot do this today", file=sys.stderr)
    sys.exit(3)


def never_ready() -> None:
    """Run a node that never prints the READY line."""
    print("thinking about it", file=sys.stderr, flush=True)
    wait_for_end()


def two_ready_lines() -> None:
    """Run a node that prints the READY line twice."""
    print_ready(server := listen(follower()))
    print_ready(server)
    wait_for_end()


def floods_stdout() -> None:
    """Run a node that writes to standard output endlessly after the READY line."""

    def flood() -> None:
        while True:
            os.write(1, b"all is well " * 1000)

    print_ready(listen(follower()))
    threading.Thread(target=flood, daemon=True).start()
    wait_for_end()


def ignores_sigterm() -> None:
    """Run a node that exits neither on SIGTERM nor when its standard input is closed."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    print_ready(listen(follower()))
    _sleep()


def leaves_a_child() -> None:
    """Run a node whose child process outlives it, in a session of its own and holding the inherited pipes."""
    subprocess.Popen([sys.executable, "-S", "-c", "import time; time.sleep(600)"], start_new_session=True)
    run(follower())


def dishonest() -> None:
    """Run a node that starts even when it is asked for a capability that it lacks."""
    run(follower())


def undescribed() -> None:
    """Stand for a node that answers `--describe` with a usage text instead of JSON. See `main`."""


NODES: Final = {
    node.__name__: node
    for node in (
        always_grants, always_agrees, accept_and_close, deaf, echo_all, speaks_garbage, exits_at_once,
        never_ready, two_ready_lines, floods_stdout, ignores_sigterm, leaves_a_child, dishonest, undescribed,
        omits_nil_fields,
    )
}  # fmt: skip


def main(name: str) -> None:
    """Run the fake node `name`, after handling `--describe` and unknown capabilities (LAUNCH-5)."""
    if name not in NODES:
        sys.exit(f"there is no fake node {name!r}")
    if name == "undescribed":
        print("usage: undescribed [--help]")
    elif "--describe" in sys.argv:
        print(json.dumps(description()))
    elif os.environ.get("CF_CAPS") and name != "dishonest":
        print(f"no such capability: {os.environ['CF_CAPS']}", file=sys.stderr)
        sys.exit(127)
    else:
        NODES[name]()


def description() -> dict[str, object]:
    return {"impl": f"fake-node/{sys.argv[1]}", "protocol": 1, "caps": []}


def run(handler: Handler) -> None:
    """Listen, print the READY line, and serve each connection with `handler` until told to exit."""
    print_ready(listen(handler))
    wait_for_end()


def listen(handler: Handler) -> socket.socket:
    """Return a listening socket whose connections are each served by `handler` in a daemon thread."""
    server = socket.create_server(("127.0.0.1", 0))

    def accept() -> None:
        while True:
            connection, _ = server.accept()
            threading.Thread(target=serve, args=(connection,), daemon=True).start()

    def serve(connection: socket.socket) -> None:
        try:
            with connection:
                handler(connection)
        except OSError:
            pass  # the peer has closed the connection

    threading.Thread(target=accept, daemon=True).start()
    return server


def print_ready(server: socket.socket) -> None:
    host, port = server.getsockname()
    print("READY " + json.dumps({"listen": f"{host}:{port}", "node_id": NODE_ID, **description()}), flush=True)


def wait_for_end() -> None:
    """Block until SIGTERM arrives or standard input is closed, and then exit with status 0 (LAUNCH-4)."""

    def end(number: int, frame: object) -> None:
        os._exit(0)

    signal.signal(signal.SIGTERM, end)
    while os.read(0, 1024):
        pass
    os._exit(0)


def _sleep() -> None:
    threading.Event().wait()


def follower(votes: Decision = lambda _: True, kv_answer: object = None) -> Handler:
    """Return a connection handler that acts as a follower without any storage.

    It answers hellos, pings, vote requests and AppendEntries. `votes` decides whether to grant a vote request.
    If `kv_answer` is given, it is the reply to every ask.
    """

    def talk(connection: socket.socket) -> None:
        reader = FrameReader()
        while data := connection.recv(65536):
            reader.feed(data)
            while (frame := reader.next_frame()) is not None:
                try:
                    answers = _answers(decode(frame), connection, votes, kv_answer)
                except PayloadError:
                    continue
                connection.sendall(b"".join(encode(answer).encode() for answer in answers))

    return talk


def _answers(request: Message, connection: socket.socket, votes: Decision, kv_answer: object) -> list[Message]:
    match request.kind:
        case "PEER_LIST.hello":
            return [_hello(request, connection), message("PEER_LIST.peers", NODE_ID, peers=[])]
        case "PING" if not request["pong"]:
            return [message("PING", NODE_ID, id=request["id"], pong=True)]
        case "VOTE_REQUEST" | "PRE_VOTE_REQUEST":
            return [_response(request, vote_granted=votes(request))]
        case "APPEND_ENTRIES_REQ":
            end = request["prev_log_index"] + len(request["entries"])
            return [_response(request, success=True, match_index=end)]
        case "ASK_REQ" if kv_answer is not None:
            return [message("ASK_RES", NODE_ID, id=request["id"], value=kv_answer)]
        case _:
            return []


def _hello(request: Message, connection: socket.socket) -> Message:
    host, port = connection.getsockname()
    own = {"store_id": STORE, "boot_id": BOOT, "address": os.environ.get("CF_ADVERTISE") or f"{host}:{port}"}
    same = {name: request[name] for name in ("version", "cluster", "lane", "expected_size")}
    return message("PEER_LIST.hello", NODE_ID, requests=REQUESTS_VERSION, tables=True, **own, **same)


def _response(request: Message, **fields: object) -> Message:
    kind = request.kind.replace("REQUEST", "RESPONSE").replace("_REQ", "_RES")
    term = request["term"]
    return message(kind, NODE_ID, term=term, request_term=term, seq=request["seq"], **fields)


if __name__ == "__main__":
    main(sys.argv[1])
