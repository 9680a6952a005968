"""Formats one-line summaries of messages. Also re-exports `tree` and `hexdump`."""

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from uuid import UUID

from conformance._protocol import PROTOCOL_VERSION
from conformance.wire.batch import Batch, Command, is_batch
from conformance.wire.date_time import DateTime, Time
from conformance.wire.examine import configuration
from conformance.wire.extension import Dataclass, EnumMember, NamedMember, Ref, Shared
from conformance.wire.hexdump import hexdump
from conformance.wire.message import Message
from conformance.wire.msgpack_reader import PackedError
from conformance.wire.msgpack_writer import is_dict, is_list, is_set, is_tuple
from conformance.wire.problem import PayloadError, short_description
from conformance.wire.structs import Entry
from conformance.wire.tree import Line, tree
from conformance.wire.value import value_in

__all__ = [
    "Line",
    "command_text",
    "commands_text",
    "details",
    "encoded_text",
    "escaped",
    "expanded_values",
    "forwarded_commands",
    "hexdump",
    "id_text",
    "job_text",
    "logged_commands",
    "members_text",
    "queue_message_text",
    "response_text",
    "revision_text",
    "summary",
    "tree",
    "value_text",
]

_ITEMS_MAX = 6
_DEPTH_MAX = 4
_VALUE_CHARACTERS_MAX = 160
_CURSOR_BYTES = 40
_EXPANDED_DEPTH_MAX = 64  # Keeps hostile input within Python's recursion limit.

_is_expanded = ContextVar("is_expanded", default=False)


@contextmanager
def expanded_values() -> Generator[None]:
    """Format nested values, lists and strings in full inside the block, instead of abbreviating them."""
    token = _is_expanded.set(True)
    try:
        yield
    finally:
        _is_expanded.reset(token)


def summary(message: Message) -> str:
    """Return a message's type and main fields in one line. This never raises, even for an invalid one."""
    return f"{message.kind} {details(message)}".rstrip()


def details(message: Message) -> str:
    """Return a message's main fields in one line, such as ``term=3 prev=(7,2) +2 entries 8..9``.

    A pair in parentheses is (index,term).
    """
    make = _DETAILS.get(message.kind)
    try:
        parts = list(make(message) if make else _all(message))
    except KeyError, TypeError, ValueError, AttributeError, PackedError:
        parts = list(_all(message))  # a message with wrong or missing fields, built on purpose
    return escaped(" ".join(filter(None, parts)))


def value_text(value: object, depth: int = 0) -> str:
    """Format a user value briefly, such as ``shop.orders:Add(amount=2)`` or ``[1, 2, … 7 more]``.

    Control characters are escaped. `depth` is the value's nesting level; deeper parts become an ellipsis.
    """
    is_expanded = _is_expanded.get()
    if depth == (_EXPANDED_DEPTH_MAX if is_expanded else _DEPTH_MAX):
        return "…"
    match value:
        case Dataclass("casty:Error", {"value": [str(tag), str(why), _, attributes]}) if is_dict(attributes):
            parts = [
                value_text(why),
                *(_field(str(name), item, depth + 1) for name, item in attributes.items()),
            ]
            text = f"{escaped(tag)}({_listed(parts, len(parts))})"
        case Dataclass(tag, fields):
            named = (_field(name, item, depth + 1) for name, item in fields.items())
            text = f"{escaped(tag)}({_listed(named, len(fields))})"
        case EnumMember(tag, member):
            text = f"{escaped(tag)}({value_text(member, depth + 1)})"
        case NamedMember(tag, names):
            text = f"{escaped(tag)}[{value_text(names, depth + 1)}]"
        case Shared(number, content):
            text = f"shared#{value_text(number)} {value_text(content, depth + 1)}"
        case Ref(node_id, name):
            text = f"ref {escaped(node_id)}/{escaped(name)}"
        case DateTime() | Time():
            text = " ".join(filter(None, (escaped(value.text), value.zone, "fold" * value.fold)))
        case _ if is_list(value) or is_tuple(value) or is_set(value):
            brackets = "[]" if is_list(value) else "()" if is_tuple(value) else "{}"
            items = _listed((value_text(item, depth + 1) for item in value), len(value))
            text = brackets[0] + items + brackets[1]
        case _ if is_dict(value):
            pairs = (
                f"{value_text(key, depth + 1)}: {value_text(item, depth + 1)}" for key, item in value.items()
            )
            text = "{" + _listed(pairs, len(value)) + "}"
        case None | bool() | int() | float() | str() | bytes():
            text = _scalar_text(value)
        case _:
            text = escaped(str(value))
    if is_expanded or len(text) <= _VALUE_CHARACTERS_MAX:
        return text
    return text[:_VALUE_CHARACTERS_MAX] + "…"


def _scalar_text(value: object) -> str:
    match value:
        case bytes():
            head = value if _is_expanded.get() else value[:8]
            return f"bin {head.hex()}{'…' * (head != value)} ({len(value):,} bytes)"
        case str() if _is_expanded.get():
            return repr(value)
        case _:
            return short_description(value)


def encoded_text(data: bytes, depth: int = 0) -> str:
    """Decode msgpack bytes and format their value briefly. Show the raw bytes if they are invalid."""
    try:
        return value_text(value_in(data), depth)
    except PackedError:
        return value_text(data, depth)


def _field(name: str, value: object, depth: int) -> str:
    """Format a dataclass field. One whose name ends in `?` holds its value as encoded bytes (COMMIT-8)."""
    text = (
        encoded_text(value, depth)
        if name.endswith("?") and isinstance(value, bytes)
        else value_text(value, depth)
    )
    return f"{escaped(name)}={text}"


def _listed(items: Iterable[str], count: int) -> str:
    if _is_expanded.get():
        return ", ".join(items)
    shown_items = [item for _, item in zip(range(_ITEMS_MAX), items, strict=False)]
    more = [f"… {count - _ITEMS_MAX:,} more"] if count > _ITEMS_MAX else []
    return ", ".join(shown_items + more)


def escaped(text: str) -> str:
    """Return `text` with its control characters replaced by backslash escapes."""
    return text if text.isprintable() else repr(text)[1:-1]


def _all(message: Message) -> Iterable[str]:
    yield from (f"{name}={value_text(value)}" for name, value in message.fields.items())


def _hello(message: Message) -> Iterable[str]:
    yield f"lane={message['lane']} cluster={value_text(message['cluster'])} size={message['expected_size']}"
    yield f"address={escaped(message['address'])}"
    yield "light" * (message.get("light") is True)
    yield "client" * (message.get("member") is False)
    yield "tentative" * (message.get("tentative") is True)
    yield "tables" * (message.get("tables") is True)
    for name in ("store_id", "boot_id", "cluster_id"):
        if name in message.fields:
            yield f"{name.removesuffix('_id')}={id_text(message[name])}"
    yield _revision(message)
    yield f"boots={len(message['boots'])}" if "boots" in message.fields else ""
    yield f"version={message['version']}" * (message["version"] != PROTOCOL_VERSION)


def id_text(id: bytes) -> str:
    """Abbreviate a storage, boot, cluster or session id to its first four bytes in hex."""
    return id[:4].hex() + "…" * (len(id) > 4)


def _peers(message: Message) -> Iterable[str]:
    peers = message["peers"]
    yield f"+{_counted(len(peers), 'peer')}"
    yield _listed((f"{escaped(peer.node_id)}={escaped(peer.address)}" for peer in peers), len(peers))
    yield f"cluster={id_text(message['cluster_id'])}" if "cluster_id" in message.fields else ""
    yield f"leader={escaped(message['leader'])}" if "leader" in message.fields else ""
    yield _revision(message)


def _revision(message: Message) -> str:
    return f"revision={message['revision']}" if "revision" in message.fields else ""


def _counted(count: int, noun: str, plural: str = "") -> str:
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def _actor(message: Message) -> str:
    return f"actor={escaped(message.name)}"


def _actor_message(message: Message) -> Iterable[str]:
    yield _actor(message)
    match published_message(message):
        case topic, data:
            yield f"topic={value_text(topic)} {encoded_text(data)}"
        case None:
            yield value_text(message["message"])


def published_message(message: Message) -> tuple[str, bytes] | None:
    """Return the topic and the encoded value, if a frame carries a published message (TOPIC-1)."""
    match message.kind, message.name, message.get("message"):
        case "ACTOR_MSG", "$topics", ["message", str(topic), bytes(data)]:
            return topic, data
        case _:
            return None


def _lookup(message: Message) -> Iterable[str]:
    yield f"{_actor(message)} id={message['id']}"
    if "found" in message.fields:
        yield f"found={short_description(message['found'])}"
        yield f"class={escaped(message['actor_class'])}" if "actor_class" in message.fields else ""


def _ask(message: Message) -> Iterable[str]:
    yield f"{_actor(message)} id={message['id']}"
    yield f"timeout={message['timeout_ms']}ms" if "timeout_ms" in message.fields else ""
    request = message["message"]
    if commands := forwarded_commands(message):
        yield f"append term={value_text(request.get('term'))} serial={value_text(request.get('serial'))}"
        yield commands_text(commands)
    elif commands := submitted_commands(message):
        yield f"execute session={id_text(request['session'])}"
        yield f"first_unacked={value_text(request.get('first_unacked'))}"
        yield _listed(map(_submitted_text, request["commands"]), len(commands))
    else:
        yield value_text(request)


def submitted_commands(message: Message) -> list[bytes]:
    """Return the encoded commands in a request to `$commands` (EXECUTE-6), if it is well-formed."""
    match message.kind, message.name, message.get("message"):
        case "ASK_REQ", "$commands", {"op": "execute", "session": bytes(), "commands": [*items]}:
            commands = [item[2] for item in items if is_list(item) and len(item) == 4]
            return (
                commands
                if len(commands) == len(items) and all(type(each) is bytes for each in commands)
                else []
            )
        case _:
            return []


def _submitted_text(item: list[Any]) -> str:
    sequence, key, data, _ = item
    return f"sequence={value_text(sequence)} {encoded_text(data)}{_key_text(key)}"


def _key_text(key: object) -> str:
    return f" key={value_text(key.decode(errors='replace') if isinstance(key, bytes) else key)}" if key else ""


def _result_text(result: object) -> str:
    """Format what has become of a command of `execute` (EXECUTE-3)."""
    match result:
        case [str(status), bytes(data)] if status in ("ok", "rejected"):
            return f"{status} {encoded_text(data)}"
        case [str(status), bytes(data)]:
            return escaped(status) + (f" {value_text(data.decode(errors='replace'))}" if data else "")
        case _:
            return value_text(result)


def forwarded_commands(message: Message) -> list[bytes]:
    """Return the encoded commands that a message forwards to the leader (COMMIT-12), if it is well-formed."""
    match message.kind, message.name, message.get("message"):
        case "ASK_REQ", "$log", {"op": "append", "commands": [*pairs]}:
            commands = [pair[0] for pair in pairs if is_list(pair) and pair and isinstance(pair[0], bytes)]
            return commands if len(commands) == len(pairs) else []
        case _:
            return []


def logged_commands(message: Message) -> list[bytes]:
    """Return the encoded commands of the application among a message's log entries."""
    entries: Sequence[Entry] = message.get("entries", ())
    return [entry.data for entry in entries if entry.kind == "command" and not is_batch(entry.data)]


def commands_text(commands: Sequence[bytes]) -> str:
    """Format a list of encoded commands briefly."""
    return _listed(map(command_text, commands), len(commands))


def command_text(data: bytes) -> str:
    """Format a command of the application in any of its forms (REQUEST-1), such as ``command 'a'``."""
    command = Command.split(data)
    kind = "strict command" if command.is_strict else "command"
    origin = "" if command.old_index is None else f", recovered from index {command.old_index}"
    header = command.header
    if header is None:
        return f"{kind} {encoded_text(command.value)}{origin}"
    stamp = f"time={header.time} version={header.version}"
    if header.capacity:
        return f"open session={id_text(header.session)} capacity={header.capacity} {stamp}{origin}"
    if header.session:
        stamp = f"session={id_text(header.session)} sequence={header.sequence}{_key_text(header.key)} {stamp}"
    return f"{kind} {encoded_text(command.value) if command.value else '(skipped)'} {stamp}{origin}"


def _requests(message: Message) -> Iterable[str]:
    """Yield the summary of a REQUESTS frame (SESSION-8).

    For example: ``message session=5e551011… first_open=3 id=7 serial=3 event/x ← shop:Reserve(seats=2)``.
    """
    kind, session, first_open, items = value_in(message["requests"])
    yield escaped(kind)
    yield f"session={id_text(session)}" if session else ""
    yield f"first_open={value_text(first_open)}" if kind == "message" else ""
    yield _listed((f"id={value_text(id)} {_item(kind, rest)}".rstrip() for id, *rest in items), len(items))


def _item(kind: str, fields: list[Any]) -> str:
    """Format one request of a REQUESTS frame, given its fields after the id."""
    match kind, fields:
        case "open" | "close", []:
            return ""
        case ("message", [_, _, _, _, _, _, int(budget)]) | ("query", [_, _, _, int(budget)]):
            return f"{_item(kind, fields[:-1])} budget={value_text(budget)}ms"
        case "message", [serial, after, address, data, context, key]:
            order = "" if after == serial - 1 else f" after={value_text(after)}"
            call = _call(address, data, context) if address else "(empty)"
            return f"serial={value_text(serial)}{order} {call}" + (
                "" if key is None else f" key={value_text(key)}"
            )
        case "renew", [address, token]:
            return f"{escaped(address)} token={value_text(token)}"
        case "heartbeat", [address, data]:
            return _call(address, data, None)
        case "query" | "forward", [address, data, context]:
            return _call(address, data, context)
        case "observe", [address, data, context, known]:
            version = "" if known is None else f" known={_version_text(known)}"
            return _call(address, data, context) + version
        case "changes", [name, data, context, cursor, bool(is_up_to_date)]:
            after = "" if cursor is None else f" after={_cursor_text(cursor)}"
            return _call(name, data, context) + after + " up_to_date" * is_up_to_date
        case _:
            return f"(invalid) {value_text(fields)}"


def _call(address: str, data: bytes, context: bytes | None) -> str:
    variables = f" context={encoded_text(context)}" if context else ""
    text = queue_message_text(data) if address.startswith("$jobs/") else encoded_text(data)
    return f"{escaped(address)} ← {text}{variables}"


def queue_message_text(data: bytes) -> str:
    """Format an encoded message to a job queue (JOB-1, JOB-3).

    For example: ``report job 2.7 serial=1 done shop:Receipt(number=5)``.
    """
    match _value_or_bytes(data):
        case ["take", count, per_key, rate, timeout]:
            return (
                f"take {value_text(count)} concurrency_per_key={value_text(per_key)} "
                f"rate_limit={value_text(rate)} heartbeat_timeout={value_text(timeout)}"
            )
        case ["heartbeat" | "progress" as operation, *attempts]:
            return f"{operation} [{_listed(map(_attempt_text, attempts), len(attempts))}]"
        case ["report", bytes(stamp), serial, "retry", bytes(delay)] if len(delay) <= 8:
            millis = int.from_bytes(delay)
            return f"report job {revision_text(stamp)} serial={value_text(serial)} retry after {millis:,} ms"
        case ["report", bytes(stamp), serial, str(outcome), bytes(result)]:
            is_value = outcome in ("done", "rejected")
            text = encoded_text(result) if is_value else value_text(result.decode(errors="replace"))
            return f"report job {revision_text(stamp)} serial={value_text(serial)} {escaped(outcome)} {text}"
        case ["enqueue", bytes(stamp), [bytes(id), str(actor), bytes(job), *_]] if len(id) == 16:
            return f"enqueue job {revision_text(stamp)} {job_text(id, actor, job)}"
        case ["due", bytes(stamp)]:
            return f"due job {revision_text(stamp)}"
        case other:
            return value_text(other)


def job_text(id: bytes, actor: str, job: bytes) -> str:
    """Format an encoded job with the actor that started it and its id as a UUID (JOB-2)."""
    number = int.from_bytes(id) & ~(0xF << 76 | 0x3 << 62) | 0x8 << 76 | 0x2 << 62
    return f"{encoded_text(job)} of {escaped(actor)} id={UUID(int=number)}"


def _value_or_bytes(data: bytes) -> Any:
    try:
        return value_in(data)
    except PackedError:
        return data


def _responses(message: Message) -> Iterable[str]:
    responses = value_in(message["responses"])
    texts = (f"id={value_text(id)} {response_text(status, data)}" for id, status, data in responses)
    yield _listed(texts, len(responses))


def response_text(status: str, data: bytes) -> str:
    """Format the status and data of one response in a RESPONSES frame (SESSION-3).

    A response does not say what kind of request it answers, so that is inferred from the shape of the data.
    """
    value = _value_or_bytes(data)
    match value:
        case [bytes(version), bytes(reply)] if len(version) in (0, 16, 17):  # for an observer
            return f"{response_text(status, reply)} version={_version_text(version)}"
        case [str(), str(), bytes(error)] if status == "rejected":
            return f"rejected {encoded_text(error)}"
        case [[*items], bytes(cursor), bool(is_up_to_date)] if len(cursor) == _CURSOR_BYTES:
            page = _listed(map(_change_text, items), len(items))
            return (
                f"{escaped(status)} changes [{page}] after={_cursor_text(cursor)}"
                + " up_to_date" * is_up_to_date
            )
        case [[bytes(), int(), int(), bytes(), str(), bytes(), _, int(), *_], *_]:  # for a take
            return f"{escaped(status)} [{_listed(map(_attempt_text, value), len(value))}]"
        case _ if not data:
            return escaped(status)
        case _ if status != "ok":
            return f"{escaped(status)} {value_text(data.decode(errors='replace'))}"
        case _ if value is data and len(data) == 16:
            return f"ok session={id_text(data)}"
        case _:
            return f"ok {value_text(value)}"


def _change_text(item: Any) -> str:
    match item:
        case [bytes(), str(key), str(status), bytes(data)]:
            return f"{value_text(key)}: {response_text(status, data)}"
        case _:
            return value_text(item)


def _attempt_text(attempt: Any) -> str:
    match attempt:
        case [bytes(stamp), serial, number, bytes(id), str(actor), bytes(job), _, _, *rest] if len(id) == 16:
            name = f"job {revision_text(stamp)} serial={value_text(serial)} attempt={value_text(number)}"
            text = f"{name} {job_text(id, actor, job)}"
            if rest and isinstance(rest[0], bytes):
                text += f" progress={encoded_text(rest[0])}"
            return text
        case [bytes(stamp), serial]:  # JOB-9
            return f"job {revision_text(stamp)} serial={value_text(serial)}"
        case [bytes(stamp), serial, bytes(progress)]:  # JOB-10
            return f"job {revision_text(stamp)} serial={value_text(serial)} {encoded_text(progress)}"
        case _:
            return value_text(attempt)


def _version_text(version: bytes) -> str:
    """Format an observer's version: a revision, or 17 bytes if it covers several actors (REPLICA-11)."""
    return id_text(version[1:]) if len(version) == 17 else revision_text(version)


def _cursor_text(cursor: bytes) -> str:
    """Format the revision to which a change feed's cursor points (CHANGES-2)."""
    return revision_text(cursor[-16:])


def revision_text(stamp: bytes) -> str:
    """Format a 16-byte store revision as its two numbers, such as ``41.7`` (REPLICA-4)."""
    return f"{int.from_bytes(stamp[:8])}.{int.from_bytes(stamp[8:])}" if stamp else "none"


def _answer(message: Message) -> Iterable[str]:
    yield f"id={message['id']}"
    match message.get("value"):
        case {"index": int(index), "results": [*results], **others} if not others:  # EXECUTE-6
            yield f"index={value_text(index)} results=[{_listed(map(_result_text, results), len(results))}]"
        case value:
            yield f"value={value_text(value)}" if "value" in message.fields else ""
    for name in ("code", "error_type"):
        yield escaped(message.get(name, ""))
    yield value_text(message["text"]) if "text" in message.fields else ""
    yield f"error={encoded_text(message['error'])}" if "error" in message.fields else ""


def _vote_request(message: Message) -> Iterable[str]:
    yield f"term={message['term']} last=({message['last_log_index']},{message['last_log_term']})"
    yield "formation" * message["formation"]
    yield f"members={_names(message)} seq={message['seq']}"


def _names(message: Message) -> str:
    return ",".join(escaped(server.node_id) for server in message["members"])


def _vote_response(message: Message) -> Iterable[str]:
    yield f"term={message['term']} vote_granted={short_description(message['vote_granted'])}"
    yield from _request(message)


def _request(message: Message) -> Iterable[str]:
    """Yield the fields that identify a response's request: `seq`, and `request_term` if it differs."""
    yield f"request_term={message['request_term']}" * (message["request_term"] != message["term"])
    yield f"seq={message['seq']}"


def _append(message: Message) -> Iterable[str]:
    index = message["prev_log_index"]
    entries = message["entries"]
    yield f"term={message['term']} prev=({index},{message['prev_log_term']})"
    if entries:
        indexes = f"{index + 1}" if len(entries) == 1 else f"{index + 1}..{index + len(entries)}"
        yield f"+{_counted(len(entries), 'entry', 'entries')} {indexes}"
        yield from _configurations(entries, index + 1)
        batches = list(_batches(entries, index + 1))
        yield f"batches {_listed(batches, len(batches))}" if batches else ""
    else:
        yield "heartbeat"
    yield f"commit={message['leader_commit']} seq={message['seq']}"


def _configurations(entries: Sequence[Entry], first: int) -> Iterable[str]:
    for index, entry in enumerate(entries, first):
        if entry.kind == "members":
            yield f"configuration {index}: {members_text(entry.data)}"


def _batches(entries: Sequence[Entry], first: int) -> Iterable[str]:
    """Yield a summary of each batch among log entries, such as ``43 (41.7 after 41.5, 3 writes)``."""
    for index, entry in enumerate(entries, first):
        if entry.kind != "command" or not is_batch(entry.data):
            continue
        try:
            batch = Batch.decode(entry.data)
        except ValueError:
            yield f"{index} (invalid)"
            continue
        writes = _counted(len(batch.ranges) + len(batch.keys), "write")
        yield f"{index} ({revision_text(batch.stamp)} after {revision_text(batch.previous)}, {writes})"


def members_text(data: bytes) -> str:
    """Format an encoded configuration, such as ``(voters n1,n2; outgoing n1,n3)``.

    If a node id appears with two storage ids, they are shown too, as in ``n3/01020304``.
    """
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
    yield f"term={message['term']} success={short_description(message['success'])}"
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
    yield f"installed={short_description(message['installed'])} offset={message['offset']}"
    yield from _request(message)


def _error(message: Message) -> Iterable[str]:
    yield f"{escaped(message['code'])} {escaped(message['rule'])} {value_text(message['text'])}"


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
    "REQUESTS": _requests,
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
