"""The smallest node of the Casty protocol that passes the core of the conformance suite.

It is an example for people who write their own node. Read its modules in this order:

1. raft.py: how the servers agree (spec/raft.md)
2. wire.py: their messages, and how they are sent (spec/wire.md)
3. disk.py: durable state
4. peers.py: how nodes find and recognise each other (spec/cluster.md)
5. node.py: actors and settings (spec/messaging.md and launch.md)
6. values.py and dictionary.py: what users may send, and the state that the cluster replicates

The node never initiates a membership change, but completes one in progress. It has no snapshots, so its log
only grows, and no TLS. It needs Python 3.15 and msgpack:

    CF_NODE_ID=n1 CF_DATA_DIR=n1 python node.py
"""

import asyncio
import json
import os
import random
import signal
import sys
import threading
from typing import Any, Final

from dictionary import Dictionary
from disk import Disk, die
from peers import VERSION, Peers, log
from raft import Raft
from values import Map, Refused, check_payload, check_value, decode
from wire import RAFT, SIGNED, TYPES, Link, parse

CAPABILITIES: Final = ["prevote", "checkquorum", "extensions"]
ABOUT: Final = {"impl": "minimal/2", "protocol": VERSION, "caps": CAPABILITIES}
ACTORS: Final = ["$echo", "$sleep", "$kv"]
DEFAULTS: Final = {"n": "1", "heartbeat_ms": "300", "election_ms": "1000", "host": "127.0.0.1", "port": "0"}
SETTINGS: Final = [*DEFAULTS, "cluster", "node_id", "data_dir", "advertise", "seeds", "seed"]


class Node:
    def __init__(self, settings: dict[str, str]) -> None:
        self.disk = Disk(settings["data_dir"], settings["node_id"])
        self.peers = Peers(settings, self.disk, self.handle)
        heartbeat = int(settings["heartbeat_ms"]) / 1000
        election = int(settings["election_ms"]) / 1000
        self.raft = Raft(self.peers, self.disk, heartbeat, election)
        self.dictionary = Dictionary(self.raft)

    async def run(self) -> None:
        try:
            listen = await self.peers.listen()
        except OSError as error:
            die(64, f"cannot listen: {error}")
        print("READY", json.dumps({"listen": listen, "node_id": self.disk.server.node_id} | ABOUT), flush=True)
        while True:
            self.peers.tick()
            self.raft.tick()
            await asyncio.sleep(0.01)

    def handle(self, link: Link, number: int, name: str, payload: bytes) -> None:
        """Dispatch one received frame. An invalid payload has no effect except an ERROR (PAYLOAD-2)."""
        type = TYPES.get(number)
        if type is None:  # FRAME-6
            return link.refuse_once(Refused("FRAME-6", f"type {number} is unknown", "UNKNOWN_FRAME_TYPE"))
        if type in SIGNED and name != link.server.node_id:
            raise Refused("HELLO-8", f"this connection belongs to {link.server.node_id}", "IDENTITY_CHANGED")
        if type == "HEARTBEAT":
            return None
        try:
            value = decode(payload)
            if type == "ACTOR_MSG":
                check_payload(value, is_user_value=True)
                return self.deliver(link, name, value)
            message = parse(type, value)
            if type == "ASK_REQ":  # its message is a user value, which is checked below by other rules
                value = Map((key, item) for key, item in value if key != "message")
            check_payload(value)
            if type in RAFT:
                self.raft.receive(link, message)
            elif type == "ASK_REQ":
                check_payload(message.message, level=2, is_user_value=True)
                if message.timeout_ms != 0:  # MSG-4: each actor starts at once
                    self.deliver(link, name, message.message, message.id)
            elif type == "LOOKUP_REQ":
                link.send("LOOKUP_RES", name, id=message.id, found=name in ACTORS)
            elif type == "PING" and not message.pong:
                link.send("PING", id=message.id, pong=True)
            elif type == "PEER_LIST":
                self.peers.on_peers(link, message)
            elif type == "ERROR":
                log(f"{link.server.node_id} reports:", message)
        except Refused as error:
            if type != "ERROR":
                link.refuse(error)
        return None

    def deliver(self, link: Link, actor: str, message: Any, id: int | None = None) -> None:
        """Deliver a message to a built-in actor. If it is an ask, which has an `id`, send the reply."""

        def reply(**answer: Any) -> None:
            if id is not None:
                link.send("ASK_RES", id=id, **answer)

        try:
            check_value(message)
        except Refused as error:
            code = "UNKNOWN_TYPE" if error.code == "UNKNOWN_TYPE" else "BAD_MESSAGE"
            return reply(code=code, text=error.text)
        match actor, message:
            case "$echo", _:
                reply(value=message)
            case "$kv", Map():
                self.dictionary.request(dict(message), lambda result: reply(value=result))
            case "$sleep", int() | float() if 0 <= message <= 3600 and not isinstance(message, bool):
                asyncio.get_running_loop().call_later(message, lambda: reply(value=message))
            case "$sleep", int() | float():
                reply(code="ACTOR_FAILED", error_type="ValueError", text="expected 0 to 3600 seconds")
            case "$kv" | "$sleep", _:
                reply(
                    code="ACTOR_FAILED",
                    error_type="UnhandledMessage",
                    text=f"{actor} does not accept this message",
                )
            case _:
                reply(code="ACTOR_NOT_FOUND", text="this node has no such actor")
        return None


def read_settings() -> dict[str, str]:
    """Return the settings from the configuration file, overridden by the environment (LAUNCH-1)."""
    settings = dict.fromkeys(SETTINGS, "") | DEFAULTS | {"cluster": "casty"}
    try:
        if path := os.environ.get("CF_CONFIG"):
            with open(path, encoding="utf-8") as file:
                for name, value in json.load(file).items():
                    settings[name] = ",".join(value) if name == "seeds" else str(value)
        for name in SETTINGS:
            if value := os.environ.get(f"CF_{name.upper()}"):
                settings[name] = value
        if not 0 < int(settings["heartbeat_ms"]) < int(settings["election_ms"]) or int(settings["n"]) < 1:
            raise ValueError("expected heartbeat_ms below election_ms, and n of at least 1")
    except (OSError, ValueError, AttributeError) as error:
        die(64, f"invalid settings: {error}")
    return settings


def exit_on_eof() -> None:
    sys.stdin.buffer.read()
    os._exit(0)


def main() -> None:
    signal.signal(signal.SIGTERM, lambda number, frame: os._exit(0))  # everything that was promised is durable
    if sys.argv[1:] == ["--describe"]:
        return print(json.dumps(ABOUT))
    if sys.argv[1:]:
        die(64, f"unknown flags: {sys.argv[1:]}. All settings are in the environment: CF_NODE_ID and so on")
    if missing := set(os.environ.get("CF_CAPS", "").split(",")) - {"", *CAPABILITIES}:
        die(127, f"this node does not support {missing}")
    if os.environ.get("CF_EXIT_ON_EOF") == "1":
        threading.Thread(target=exit_on_eof, daemon=True).start()
    settings = read_settings()
    random.seed(settings["seed"] or None)
    return asyncio.run(Node(settings).run())


if __name__ == "__main__":
    main()
