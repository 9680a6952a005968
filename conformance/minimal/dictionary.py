"""The `$kv` actor: a replicated dictionary (spec/launch.md)."""

import math
from collections.abc import Callable
from typing import Any, Final

from disk import die
from raft import Raft
from values import Map, Refused, decode, encode
from wire import FRAME_MAX, Struct

OPERATIONS: Final = ("get", "put", "delete", "cas", "incr", "append")
NUMBER: Final = (int, float)
VALUE: Final = (type(None), bool, int, float, str, bytes)

type Reply = Callable[[dict[str, object]], None]


class Dictionary:
    def __init__(self, raft: Raft) -> None:
        self.raft = raft
        raft.on_commit = self.apply
        raft.on_step_down = self.fail_pending
        self.state: dict[str, Any] = {}
        self.clients: dict[int, Reply] = {}  # the waiting clients, by the index of their entry

    def request(self, request: dict[Any, Any], reply: Reply) -> None:
        """Append a client's command to the log, and call `reply` with its result once applied (KV-2)."""
        try:
            data = encode(read_request(request))
            if len(data) + 4096 > FRAME_MAX:
                raise Refused("LEADER-8", "the command does not fit into a frame")
        except Refused as error:
            return reply(self.failure("bad_request", error.text))
        if self.raft.role != "leader":
            return reply(self.failure("not_leader", "this node is not the leader"))
        # Even a get goes through the log. A leader may have been deposed without knowing it, and its own
        # state would then be stale (paper §8).
        self.clients[len(self.raft.disk.log) + 1] = reply
        return self.raft.append("command", data)

    def apply(self, index: int, entry: Struct) -> None:
        if entry.kind != "command":
            return
        try:
            request = decode(entry.data)
        except Refused as error:
            die(74, f"the command at index {index} cannot be read: {error.text}")  # COMMIT-5
        pairs = request if isinstance(request, Map) else Map()
        try:
            value = change(self.state, {key: item for key, item in pairs if isinstance(key, str)})
            answer = {"ok": True, "value": value, "index": index, "term": entry.term}
        except Refused as error:
            answer = self.failure("bad_request", error.text)
        if reply := self.clients.pop(index, None):
            reply(answer)

    def fail_pending(self) -> None:
        """Tell all waiting clients that their outcome is unknown, because this node is no longer the leader."""
        # The next leader may commit their entries or replace them. A client that kept waiting for its index
        # could get the result of another command.
        for reply in self.clients.values():
            reply(self.failure("uncertain", "this node is no longer the leader"))  # COMMIT-4
        self.clients.clear()

    def failure(self, code: str, text: str) -> dict[str, object]:
        leader = None
        if self.raft.role == "follower" and self.raft.leader and self.raft.leader != self.raft.me:
            leader = self.raft.leader.node_id
        return {"ok": False, "code": code, "definite": code != "uncertain", "leader": leader, "text": text}


def read_request(request: dict[Any, Any]) -> dict[str, Any]:
    """Validate a `$kv` request and return only the fields that its operation uses. Raise `Refused`."""
    op = request.get("op")
    key = request.get("key")
    if op not in OPERATIONS or not isinstance(key, str):
        raise Refused("KV-2", f"expected a key and one of the ops {', '.join(OPERATIONS)}")
    names = {"get": [], "delete": [], "cas": ["expect", "value"]}.get(op, ["value"])
    types = {"incr": NUMBER, "append": (str,)}.get(op, VALUE)
    for name in names:
        if name not in request or type(request[name]) not in types or not is_in_range(request[name]):
            raise Refused("KV-2", f"{op} needs {name}, one of {', '.join(each.__name__ for each in types)}")
    return {name: request[name] for name in ("op", "key", *names)}


def is_in_range(value: object) -> bool:
    if isinstance(value, float):
        return not math.isnan(value)
    return not isinstance(value, int) or -(2**63) <= value < 2**64


def change(state: dict[str, Any], request: dict[str, Any]) -> object:
    """Apply a `$kv` command to `state` and return its result. Raise `Refused` if it is invalid (KV-6)."""
    command = read_request(request)
    key = command["key"]
    value = command.get("value", 0)
    present: Any = state.get(key)
    match command["op"]:
        case "get":
            return present
        case "delete":
            existed = key in state
            state.pop(key, None)
            return existed
        case "put":
            result: object = None
        case "cas":
            if type(present) is not type(command["expect"]) or present != command["expect"]:
                return False
            result = True
        case "append" if isinstance(present, str | None):
            value = (present or "") + value
            result = len(value)
        case "incr" if present is None:
            value = result = 0 + value  # -0.0 becomes 0.0
        case "incr" if type(present) in NUMBER and is_in_range(present + value):
            value = result = present + value
        case op:
            raise Refused("KV-6", f"the value in the dictionary does not allow this {op}")
    state[key] = value
    return result
