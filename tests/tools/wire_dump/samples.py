"""Encoded frames for tests: the specification's golden vectors, and builders for common Raft messages."""

import ssl
from contextlib import suppress
from pathlib import Path
from typing import Final

from conformance.wire.message import Server, encode, message
from tests.conformance.golden import INVALID, VALID, wire_of
from tests.conformance.valid_messages import built

DATA: Final = Path(__file__).with_name("data")


def golden(id: str) -> bytes:
    """Return the bytes of the specification's golden vector with this id."""
    return next(wire_of(vector) for vector in (*VALID, *INVALID) if vector["id"] == id)


def hello(node: str) -> bytes:
    """Encode the hello frame with which `node` opens a connection."""
    address = f"10.0.0.{node[-1]}:8001"
    return built("PEER_LIST.hello", node, store_id=node.encode().ljust(16), address=address).encode()


def heartbeat(node: str, seq: int, *, term: int = 1, commit: int = 0) -> bytes:
    """Encode an AppendEntries request with no entries."""
    fields = {"prev_log_index": 0, "prev_log_term": 0, "entries": [], "leader_commit": commit}
    return encode(message("APPEND_ENTRIES_REQ", node, term=term, seq=seq, **fields)).encode()


def answer(node: str, seq: int, *, term: int = 1) -> bytes:
    """Encode a successful AppendEntries response."""
    fields = {"request_term": term, "success": True, "match_index": 0}
    return encode(message("APPEND_ENTRIES_RES", node, term=term, seq=seq, **fields)).encode()


def keep_alive(*, pong: bool) -> bytes:
    """Encode the ping of an idle connection, or its pong. All of these have the id 0."""
    return encode(message("PING", "", id=0, pong=pong)).encode()


def vote_request(node: str, seq: int, *, term: int) -> bytes:
    """Encode a RequestVote request from a candidate with an empty log."""
    fields = {"last_log_index": 0, "last_log_term": 0, "formation": False, "members": [Server(node, bytes(16))]}
    return encode(message("VOTE_REQUEST", node, term=term, seq=seq, **fields)).encode()


def vote(node: str, seq: int) -> bytes:
    """Encode a response that grants a vote in term 1."""
    return built("VOTE_RESPONSE", node, term=1, request_term=1, seq=seq).encode()


def client_hello() -> bytes:
    """Return the first record that a TLS client sends."""
    outgoing = ssl.MemoryBIO()
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="n1")
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()
