"""Prints messages for people: a summary in one line. `tree` and `hexdump` are available here, too."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from conformance._protocol import PROTOCOL_VERSION
from conformance.wire.date_time import DateTime, Time
from conformance.wire.examine import configuration
from conformance.wire.extension import Dataclass, EnumMember, Ref
from conformance.wire.header import split_header, value_of
from conformance.wire.hexdump import hexdump
from conformance.wire.message import Message
from conformance.wire.msgpack_reader import PackedError
from conformance.wire.msgpack_writer import is_dict, is_list, is_set, is_tuple
from conformance.wire.problem import PayloadError, shown
from conformance.wire.structs import Entry
from conformance.wire.tree import Line, tree

__all__ = [
    "Line",
    "batch_in",
    "details",
    "encoded_text",
    "escaped",
    "hexdump",
    "members_text",
    "relayed_reply",
    "said",
    "summary",
    "tree",
]

_ITEMS_MAX = 6
_DEPTH_MAX = 4
_SAID_CHARACTERS_MAX = 160


def summary(message: Message) -> str:
    """The kind and the important fields in one line. Never raises."""
    return f"{message.kind} {details(message)}".rstrip()


def details(message: Message) -> str:
    """The important fields: ``term=3 prev=(7,2) +2 entries 8..9 commit=7``. A pair is (index,term)."""
    make = _DETAILS.get(message.kind)
    try:
        parts = list(make(message) if make else _all(message))
    except (KeyError, TypeError, ValueError, AttributeError, PackedError):
        parts = list(_all(message))  # a message with wrong or missing fields, built on purpose
    return escaped(" ".join(filter(None, parts)))


def said(value: object, depth: int = 0) -> str:
    """A value in a few words: ``shop.orders:Add(amount=2)``, ``[1, 2, … 7 more]``, with strs escaped."""
    if depth == _DEPTH_MAX:
        return "…"
    match value:
        case Dataclass(tag, fields):
            named = (_field(name, item, depth + 1) for name, item in fields.items())
            text = f"{escaped(tag)}({_listed(named, len(fields))})"
        case EnumMember(tag, member):
            text = f"{escaped(tag)}({said(member, depth + 1)})"
        case Ref(node_id, name):
            text = f"ref {escaped(node_id)}/{escaped(name)}"
        case DateTime() | Time():
            text = " ".join(filter(None, (escaped(value.text), value.zone, "fold" * value.fold)))
        case _ if is_list(value) or is_tuple(value) or is_set(value):
            brackets = "[]" if is_list(value) else "()" if is_tuple(value) else "{}"
            items = _listed((said(item, depth + 1) for item in value), len(value))
            text = brackets[0] + items + brackets[1]
        case _ if is_dict(value):
            pairs = (f"{said(key, depth + 1)}: {said(item, depth + 1)}" for key, item in value.items())
            text = "{" + _listed(pairs, len(value)) + "}"
        case bytes():
            text = f"bin {value[:8].hex()}{'…' * (len(value) > 8)} ({len(value):,} bytes)"
        case None | bool() | int() | float() | str():
            text = shown(value)
        case _:
            text = escaped(str(value))
    return text if len(text) <= _SAID_CHARACTERS_MAX else text[:_SAID_CHARACTERS_MAX] + "…"


def encoded_text(data: bytes, depth: int = 0) -> str:
    """The value in these bytes, as `said` shows it; the bytes themselves if they hold none."""
    try:
        return said(value_of(data), depth)
    except PackedError:
        return said(data, depth)


def _field(name: str, value: object, depth: int) -> str:
    """An optional field holds its value encoded (COMMIT-8)."""
    text = encoded_text(value, depth) if name.endswith("?") and isinstance(value, bytes) else said(value, depth)
    return f"{escaped(name)}={text}"


def _listed(items: Iterable[str], count: int) -> str:
    shown_items = [item for _, item in zip(range(_ITEMS_MAX), items, strict=False)]
    more = [f"… {count - _ITEMS_MAX:,} more"] if count > _ITEMS_MAX else []
    return ", ".join(shown_items + more)


def escaped(text: str) -> str:
    """The text without control characters."""
    return text if text.isprintable() else repr(text)[1:-1]


def _all(message: Message) -> Iterable[str]:
    yield from (f"{name}={said(value)}" for name, value in message.fields.items())


def _hello(message: Message) -> Iterable[str]:
    yield f"lane={message['lane']} cluster={said(message['cluster'])} size={message['expected_size']}"
    yield f"address={escaped(message['address'])}"
    yield "light" * (message.get("light") is True)
    yield "client" * (message.get("member") is False)
    for name in ("store_id", "boot_id", "cluster_id"):
        if name in message.fields:
            yield f"{name.removesuffix('_id')}={_id(message[name])}"
    yield _revision(message)
    yield f"boots={len(message['boots'])}" if "boots" in message.fields else ""
    yield f"version={message['version']}" * (message["version"] != PROTOCOL_VERSION)


def _id(id: bytes) -> str:
    """The first four bytes, which distinguish stores and boots."""
    return id[:4].hex() + "…" * (len(id) > 4)


def _peers(message: Message) -> Iterable[str]:
    peers = message["peers"]
    yield f"+{_counted(len(peers), 'peer')}"
    yield _listed((f"{escaped(peer.node_id)}={escaped(peer.address)}" for peer in peers), len(peers))
    yield f"cluster={_id(message['cluster_id'])}" if "cluster_id" in message.fields else ""
    yield f"leader={escaped(message['leader'])}" if "leader" in message.fields else ""
    yield _revision(message)


def _revision(message: Message) -> str:
    return f"revision={message['revision']}" if "revision" in message.fields else ""


def _counted(count: int, noun: str, plural: str = "") -> str:
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def _actor(message: Message) -> str:
    return f"actor={escaped(message.name)}"


def _actor_message(message: Message) -> Iterable[str]:
    yield from (_actor(message), said(message["message"]))


def _lookup(message: Message) -> Iterable[str]:
    yield f"{_actor(message)} id={message['id']}"
    if "found" in message.fields:
        yield f"found={_bool(message['found'])}"
        yield f"class={escaped(message['actor_class'])}" if "actor_class" in message.fields else ""


def _bool(value: object) -> str:
    return shown(value)


def _ask(message: Message) -> Iterable[str]:
    yield f"{_actor(message)} id={message['id']}"
    yield f"timeout={message['timeout_ms']}ms" if "timeout_ms" in message.fields else ""
    match message.name, message["message"]:
        case "$log", {"machine": "$replicas", "session": session, "serial": serial, "command": bytes(command)}:
            yield f"execute session={said(session)} serial={said(serial)} {_call(command)}"
        case "$replicas", {"op": "query", "command": bytes(command)}:
            yield f"query {_call(command)}"
        case "$actors", {"op": "relay", "kind": str(kind), "actor": str(actor), "message": bytes(data)}:
            yield f"relay {escaped(kind)} {escaped(actor)}" + f" ← {encoded_text(data)}" * (kind != "watch")
        case _:
            yield said(message["message"])


def _call(command: bytes) -> str:
    """The command of a client for a replicated actor: ``event/x ← shop:Reserve(seats=2)`` (REPLICA-1)."""
    with suppress(PackedError):
        match value_of(command):
            case [str(address), bytes(data), bytes() | None as context]:
                variables = f" context={encoded_text(context)}" if context else ""
                return f"{escaped(address)} ← {encoded_text(data)}{variables}"
            case _:
                pass
    return f"(invalid) {encoded_text(command)}"


def _requests_of_client(message: Message) -> Iterable[str]:
    """Each request of SESSION-8 with its command."""
    texts = [
        f"id={said(id)} "
        + (
            "query "
            if (machine, session) == ("$replicas", 0)
            else f"session={said(session)} serial={said(serial)} "
        )
        + (_call(data) if machine == "$replicas" else f"machine={said(machine)} {encoded_text(data)}")
        for id, _, machine, session, serial, _, _, data in value_of(message["requests"])
    ]
    yield _listed(texts, len(texts))


def _responses(message: Message) -> Iterable[str]:
    texts = [
        f"id={said(id)} index={said(index)} {escaped(status)} "
        + (encoded_text(data) if status == "ok" else said(data.decode(errors="replace")))
        for id, index, status, data in value_of(message["responses"])
    ]
    yield _listed(texts, len(texts))


def relayed_reply(message: Message) -> bytes | None:
    """The encoded reply in an ASK_RES that has the form of an answer to the op relay (CLIENT-5); else None."""
    match message.get("value"):
        case {"node": str(), "value": bytes(data), **rest} if not rest:
            return data
        case _:
            return None


def _answer(message: Message) -> Iterable[str]:
    yield f"id={message['id']}"
    if (data := relayed_reply(message)) is not None:
        yield f"relayed from {escaped(message['value']['node'])} {encoded_text(data)}"
    elif "value" in message.fields:
        yield f"value={said(message['value'])}"
    for name in ("code", "error_type"):
        yield escaped(message.get(name, ""))
    yield said(message["text"]) if "text" in message.fields else ""


def _vote_request(message: Message) -> Iterable[str]:
    yield f"term={message['term']} last=({message['last_log_index']},{message['last_log_term']})"
    yield "formation" * message["formation"]
    yield f"members={_names(message)} seq={message['seq']}"


def _names(message: Message) -> str:
    return ",".join(escaped(server.node_id) for server in message["members"])


def _vote_response(message: Message) -> Iterable[str]:
    yield f"term={message['term']} vote_granted={_bool(message['vote_granted'])}"
    yield from _request(message)


def _request(message: Message) -> Iterable[str]:
    """The answered request: its `seq`, and its term if that differs from the response's term."""
    yield f"request_term={message['request_term']}" * (message["request_term"] != message["term"])
    yield f"seq={message['seq']}"


def _append(message: Message) -> Iterable[str]:
    index, entries = message["prev_log_index"], message["entries"]
    yield f"term={message['term']} prev=({index},{message['prev_log_term']})"
    if entries:
        indexes = f"{index + 1}" if len(entries) == 1 else f"{index + 1}..{index + len(entries)}"
        yield f"+{_counted(len(entries), 'entry', 'entries')} {indexes}"
        yield from _configurations(entries, index + 1)
        requests = list(_requests(entries, index + 1))
        yield f"requests {_listed(requests, len(requests))}" if requests else ""
    else:
        yield "heartbeat"
    yield f"commit={message['leader_commit']} seq={message['seq']}"


def _configurations(entries: Sequence[Entry], first: int) -> Iterable[str]:
    for index, entry in enumerate(entries, first):
        if entry.kind == "members":
            yield f"configuration {index}: {members_text(entry.data)}"


def _requests(entries: Sequence[Entry], first: int) -> Iterable[str]:
    """The commands of sessions: ``43 (session 12, serial 7)`` (REQUEST-2)."""
    for index, entry in enumerate(entries, first):
        try:
            header, _ = split_header(entry.data) if entry.kind == "command" else (None, b"")
        except ValueError:
            yield f"{index} (invalid)"
            continue
        match header:
            case [_, machine, session, serial, _, _] if session:
                name = f"{said(machine)}, " if machine else ""
                yield f"{index} ({name}session {said(session)}, serial {said(serial)})"
            case [_, "$sessions", *_]:
                yield f"{index} (opens a session)"
            case [_, "$replicas", *_]:
                runs = batch_in(entry)
                yield f"{index} ({'invalid' if runs is None else _counted(len(runs), 'run')})"
            case _:
                pass


def batch_in(entry: Entry) -> list[Any] | None:
    """The runs of an entry for `$replicas`, unchecked (REPLICA-2); None if it holds no array of them."""
    with suppress(ValueError, PackedError):
        header, data = split_header(entry.data)
        if entry.kind == "command" and header and header[1:2] == ["$replicas"]:
            runs = value_of(data)
            return runs if is_list(runs) else None
    return None


def members_text(data: bytes) -> str:
    """``(voters n1,n2; outgoing n1,n3)``. If a node has two stores, they follow: ``n3/01020304``."""
    try:
        found = configuration(data)
    except PayloadError:
        return "(invalid)"
    lists = found[1:]
    stores = Counter(node_id for node_id, _ in {server for servers in lists for server in servers})
    parts = (
        f"{name} " + ",".join(id if stores[id] == 1 else f"{id}/{store[:4].hex()}" for id, store in servers)
        for name, servers in zip(found._fields[1:], lists, strict=True)
        if servers
    )
    return f"({'; '.join(parts)})"


def _append_response(message: Message) -> Iterable[str]:
    yield f"term={message['term']} success={_bool(message['success'])}"
    yield f"match={message['match_index']}" * bool(message["success"])
    if "conflict_index" in message.fields:
        term = f",{message['conflict_term']}" if "conflict_term" in message.fields else ""
        yield f"conflict=({message['conflict_index']}{term})"
    yield from _request(message)


def _snapshot(message: Message) -> Iterable[str]:
    yield f"term={message['term']} last=({message['last_included_index']},{message['last_included_term']})"
    yield f"configuration={members_text(message['configuration'])}"
    yield f"offset={message['offset']} +{len(message['data']):,} of {_counted(message['size'], 'byte')}"
    yield "done" * message["done"]
    yield f"seq={message['seq']}"


def _snapshot_response(message: Message) -> Iterable[str]:
    yield f"term={message['term']} last={message['last_included_index']}"
    yield f"installed={_bool(message['installed'])} offset={message['offset']}"
    yield from _request(message)


def _error(message: Message) -> Iterable[str]:
    yield f"{escaped(message['code'])} {escaped(message['rule'])} {said(message['text'])}"


def _ping(message: Message) -> Iterable[str]:
    yield f"id={message['id']} {'pong' * message['pong']}".rstrip()


_DETAILS: Mapping[str, Callable[[Message], Iterable[str]]] = {
    "ACTOR_MSG": _actor_message,
    "LOOKUP_REQ": _lookup,
    "LOOKUP_RES": _lookup,
    "PEER_LIST.hello": _hello,
    "PEER_LIST.peers": _peers,
    "ASK_REQ": _ask,
    "ASK_RES": _answer,
    "REQUESTS": _requests_of_client,
    "RESPONSES": _responses,
    "VOTE_REQUEST": _vote_request,
    "VOTE_RESPONSE": _vote_response,
    "APPEND_ENTRIES_REQ": _append,
    "APPEND_ENTRIES_RES": _append_response,
    "INSTALL_SNAPSHOT_REQ": _snapshot,
    "INSTALL_SNAPSHOT_RES": _snapshot_response,
    "ERROR": _error,
    "PING": _ping,
    "PRE_VOTE_REQUEST": _vote_request,
    "PRE_VOTE_RESPONSE": _vote_response,
}
