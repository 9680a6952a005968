"""Messages and frames, and the connections that carry them (spec/wire.md)."""

import asyncio
import re
import struct
from collections.abc import Callable, Iterator
from time import monotonic
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from values import NODE_ID, Array, Map, Refused, decode, encode

FRAME_MAX: Final = 16 * 1024 * 1024
UNSENT_MAX: Final = 64 * 1024 * 1024
CHUNK_MAX: Final = 1024 * 1024
MEMBERS_MAX: Final = 64
NUMBER_MAX: Final = 2**63 - 1

TABLES: Final = """
1  ACTOR_MSG
2  LOOKUP_REQ            id:u64
3  LOOKUP_RES            id:u64 found:bool actor_class:str?
4  hello                 version:u64 cluster:str cluster_id:bin16? store_id:bin16 boot_id:bin16 lane:lane
                         address:str expected_size:u63 member:bool? revision:u63? boots:[boot]?
4  PEER_LIST             peers:[peer] revision:u63? cluster_id:bin16? leader:str?
5  ASK_REQ               id:u64 timeout_ms:u63? message:value
6  ASK_RES               id:u64 value:value? code:str? error_type:str? text:str?
7  VOTE_REQUEST          term:u63 seq:u64 last_log_index:u63 last_log_term:u63 formation:bool members:members
8  VOTE_RESPONSE         term:u63 request_term:u63 seq:u64 vote_granted:bool
9  HEARTBEAT
12 APPEND_ENTRIES_REQ    term:u63 seq:u64 prev_log_index:u63 prev_log_term:u63 entries:[entry] leader_commit:u63
13 APPEND_ENTRIES_RES    term:u63 request_term:u63 seq:u64 success:bool match_index:u63 conflict_index:u63?
                         conflict_term:u63?
14 INSTALL_SNAPSHOT_REQ  term:u63 seq:u64 last_included_index:u63 last_included_term:u63 members:members
                         configuration:bin size:u63 checksum:u63 offset:u63 data:bin done:bool
15 INSTALL_SNAPSHOT_RES  term:u63 request_term:u63 seq:u64 last_included_index:u63 offset:u63 installed:bool
16 ERROR                 code:str rule:str text:str
17 PING                  id:u64 pong:bool
18 PRE_VOTE_REQUEST      term:u63 seq:u64 last_log_index:u63 last_log_term:u63 formation:bool members:members
19 PRE_VOTE_RESPONSE     term:u63 request_term:u63 seq:u64 vote_granted:bool
20 TIMEOUT_NOW           term:u63
21 CONTEXT               values:bin
-  entry                 term:u63 kind:kind data:bin
-  configuration         version:u63? cluster_id:bin16 voters:members outgoing:servers learners:servers
                         newcomers:servers
-  server                node_id:node_id store_id:bin16
-  peer                  node_id:str address:str
-  boot                  boot_id:bin16 revision:u63
-  directory             server:server boot_id:bin revision:u63 earlier:[bin16] refused:[bin16]
-  record                server:server? boot_id:bin16? term:u63? vote:server? locked:members? after:u63?
                         entries:[entry]? directories:[directory]?
"""
"""The number, name and fields of each frame type, followed by the structs. A field with a ? is optional.

The first PEER_LIST on a connection is a hello. The payload of ACTOR_MSG is a user value. The last two structs
appear only on disk.
"""
ROWS: Final = [row.split() for row in re.split(r"\n(?=\S)", TABLES.strip())]
FIELDS: Final = {name: dict(field.split(":") for field in fields) for _, name, *fields in ROWS}
NUMBERS: Final = {name: int(number) for number, name, *_ in ROWS if number != "-"}
TYPES: Final = {number: name for name, number in NUMBERS.items()}
RAFT: Final = {type for type in NUMBERS if "term" in FIELDS[type]}
SIGNED: Final = {"hello", "PEER_LIST", *RAFT}  # their frames have the sender's node id as the name (HELLO-8)


class Struct(SimpleNamespace):
    """A message or a struct within one. `type` names its row in `TABLES`, and absent fields are None."""

    __slots__ = ("type",)  # so it is none of the fields

    def __init__(self, type: str, **fields: Any) -> None:
        super().__init__(**dict.fromkeys(FIELDS[type]) | fields)
        self.type = type

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        """Iterate over the fields to send. None is omitted, except as the `value` of a successful ASK_RES."""
        for name, value in vars(self).items():
            if value is not None or (name == "value" and not self.code):
                yield name, value

    def replace(self, **fields: Any) -> Struct:
        return Struct(self.type, **vars(self) | fields)


class Server(NamedTuple):
    """A node id with the id of its data directory. A node that loses its directory is a new server."""

    node_id: str
    store_id: bytes


SCALARS: Final[dict[str, Callable[[Any], bool]]] = {
    "u63": lambda value: type(value) is int and 0 <= value <= NUMBER_MAX,
    "u64": lambda value: type(value) is int and 0 <= value < 2**64,
    "bool": lambda value: type(value) is bool,
    "str": lambda value: type(value) is str,
    "bin": lambda value: type(value) is bytes,
    "bin16": lambda value: type(value) is bytes and len(value) == 16,
    "node_id": lambda value: type(value) is str and NODE_ID.fullmatch(value) is not None,
    "lane": lambda value: value in ("raft", "actor", "all"),
    "kind": lambda value: value in ("members", "noop", "command"),
    "value": lambda value: True,
}


def read(type: str, value: Any) -> Any:
    """Convert a decoded value to a field type of `TABLES`, or raise `Refused` (PAYLOAD-2 to PAYLOAD-4)."""
    if type in SCALARS:
        if SCALARS[type](value):
            return value
    elif type in ("entry", "directory"):
        return parse(type, value)
    elif isinstance(value, Array) and type.startswith("["):
        return [read(type[1:-1], item) for item in value]
    elif isinstance(value, Array) and type in ("members", "servers"):
        servers = [read("server", item) for item in value]
        ids = [server.node_id for server in servers]
        minimum = 1 if type == "members" else 0
        is_sorted_and_unique = ids == sorted(set(ids))
        if minimum <= len(ids) <= MEMBERS_MAX and is_sorted_and_unique:
            return servers
    elif isinstance(value, Array) and len(value) == len(FIELDS[type]):
        parts = [read(kind, item) for kind, item in zip(FIELDS[type].values(), value, strict=True)]
        return Server(*parts) if type == "server" else parts
    raise Refused("PAYLOAD-2", f"expected a value of the type {type}")


def parse(type: str, payload: object) -> Struct:
    """Convert a decoded map to the message or struct `type`, ignoring unknown keys (PAYLOAD-1)."""
    if not isinstance(payload, Map) or not all(isinstance(key, str) for key, _ in payload):
        raise Refused("PAYLOAD-1", f"{type} is not a map with str keys")
    given = dict(payload)
    found = Struct(type)
    for name, kind in FIELDS[type].items():
        if name in given:
            setattr(found, name, read(kind.rstrip("?"), given[name]))
        elif not kind.endswith("?"):
            raise Refused("PAYLOAD-2", f"{type}.{name} is missing")
    return found


def read_configuration(data: bytes) -> Struct:
    """Decode the data of a `members` entry. Refuse one from a later protocol version (MEMBERS-13)."""
    found = parse("configuration", decode(data))
    if found.version not in (None, 2):
        raise Refused("MEMBERS-13", f"the configuration uses protocol version {found.version}")
    return found


def check_raft(message: Struct) -> None:
    """Refuse a Raft message whose fields contradict each other (FORM-8, APPEND-9, SNAP-10, SNAP-11)."""
    if message.type == "INSTALL_SNAPSHOT_REQ":
        read_configuration(message.configuration)
        if message.last_included_term > message.term:
            raise Refused("SNAP-10", "the snapshot ends in a term above the request's")
        if message.last_included_index == 0 or len(message.data) > CHUNK_MAX:
            raise Refused("SNAP-11", "a snapshot of no entry, or a chunk that is too large")
    elif message.type == "APPEND_ENTRIES_REQ":
        terms = [message.prev_log_term, *(entry.term for entry in message.entries), message.term]
        do_terms_decrease = bool(message.entries) and terms != sorted(terms)
        has_term_before_log = message.prev_log_index == 0 and message.prev_log_term > 0
        if do_terms_decrease or has_term_before_log:
            raise Refused("APPEND-9", "the entries have impossible terms")
        for index, entry in enumerate(message.entries, message.prev_log_index + 1):
            lists_only_voters = False
            if entry.kind == "members":
                members = read_configuration(entry.data)
                lists_only_voters = not (members.outgoing or members.learners or members.newcomers)
            if (index == 1 and not lists_only_voters) or (entry.kind == "noop" and entry.data):
                raise Refused("FORM-8", f"entry {index} cannot be of kind {entry.kind}")


class Link:
    """A connection to another node. The attributes declared here are set from that node's hello."""

    hello: Struct
    server: Server
    is_member: bool
    cluster_id: bytes | None  # the latest that the other node has announced (FORM-7)
    address: str

    def __init__(self, me: Server, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.me = me
        self.reader = reader
        self.writer = writer
        self.heard = self.pinged = monotonic()
        self.reported: set[str] = set()

    async def read_bytes(self, size: int) -> bytes:
        """Read the next `size` bytes of a frame, allocating memory only as they arrive (FRAME-4)."""
        self.allowed -= size
        if self.allowed < 0:
            raise Refused("FRAME-4", "the frame is larger than the limit", "FRAME_TOO_LARGE")
        taken = bytearray()
        while len(taken) < size:
            if not (chunk := await self.reader.read(size - len(taken))):
                raise EOFError
            taken += chunk
            self.heard = monotonic()
        return bytes(taken)

    async def read(self, limit: int = FRAME_MAX) -> tuple[int, str, bytes]:
        """Read the next frame, of at most `limit` bytes, and return its type number, name and payload."""
        self.allowed = limit
        number, name_size = struct.unpack(">BH", await self.read_bytes(3))
        name = await self.read_bytes(name_size)
        payload_size = int.from_bytes(await self.read_bytes(4))
        payload = await self.read_bytes(payload_size)
        try:
            return number, name.decode(), payload
        except UnicodeDecodeError:
            raise Refused("FRAME-3", "the name of the frame is not UTF-8", "BAD_NAME") from None

    def send(self, type: str, /, name: Any = "", **fields: Any) -> Struct:
        message = Struct(type, **fields)
        payload = encode(message)
        if type == "ASK_RES" and len(payload) + 7 > FRAME_MAX:
            payload = encode(
                Struct(type, id=message.id, code="REPLY_TOO_LARGE", text="it exceeds the frame size limit")
            )
        if self.writer.transport.get_write_buffer_size() > UNSENT_MAX:
            self.writer.transport.abort()  # the peer does not read (MSG-10)
        if not self.writer.is_closing():
            name = (self.me.node_id if type in SIGNED else name).encode()
            head = struct.pack(">BH", NUMBERS[type], len(name)) + name
            self.writer.write(head + struct.pack(">I", len(payload)) + payload)
        return message

    def refuse(self, error: Refused) -> None:
        self.send("ERROR", code=error.code, rule=error.rule, text=error.text)

    def refuse_once(self, error: Refused) -> None:
        if error.text not in self.reported:
            self.reported.add(error.text)
            self.refuse(error)

    def close(self) -> None:
        """Close the connection, allowing one second for buffered data to be sent."""
        self.writer.close()
        asyncio.get_running_loop().call_later(1, self.writer.transport.abort)
