"""Raft's messages: encoding, decoding and invalid content (APPEND-9, FORM-6, FORM-8; R-29, X-05)."""

from typing import Any

import msgpack
import pytest

from casty.base import _protocol as p
from casty.errors import MessageTooLargeError, ProtocolError
from casty.raft.configuration import encode_configuration
from casty.raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    EntryKind,
    Index,
    Members,
    NodeId,
    ServerId,
    StoreId,
    Term,
)
from casty.wire.frames import Frame
from casty.wire.messages import MessageCodec
from tests.wire.nodes import frame_of, new_node, value_codec

LARGEST = p.NUMBER_MAX
ID = ClusterId(b"c" * 16)


def server(node_id: str, number: int = 1) -> ServerId:
    return ServerId(NodeId(node_id), StoreId(bytes([number]) * 16))


MEMBERS = (server("n1"), server("n2"), server("n3"))


def command(term: int, data: bytes = b"x") -> Entry:
    return Entry(Term(term), EntryKind.COMMAND, data)


CHANGE = Configuration(ID, MEMBERS, (server("n1"), server("n2", 2)), (server("n4"),), (server("n3", 2),))
"""A configuration with a server in each of its lists."""


def members_entry(term: int, configuration: Configuration) -> Entry:
    return Entry(Term(term), EntryKind.MEMBERS, encode_configuration(configuration))


FIRST = members_entry(0, Configuration(ID, MEMBERS))


def append(*entries: Entry, prev: int = 100, prev_term: int = 4, term: int = 5) -> AppendEntriesRequest:
    return AppendEntriesRequest(Term(term), 7, Index(prev), Term(prev_term), Index(99), entries)


def chunk(data: bytes, members: tuple[ServerId, ...] = MEMBERS) -> InstallSnapshotRequest:
    return InstallSnapshotRequest(
        Term(5), 7, Index(9), Term(4), members, CHANGE, size=11, checksum=1, offset=0, data=data, done=False
    )


MESSAGES: list[Message] = [
    VoteRequest(Term(5), 1, Index(9), Term(4), formation=True, members=MEMBERS),
    VoteRequest(Term(LARGEST), 2**64 - 1, Index(LARGEST), Term(LARGEST), formation=False, members=MEMBERS[:1]),
    VoteResponse(Term(5), Term(4), 1, vote_granted=True),
    PreVoteRequest(Term(5), 1, Index(0), Term(0), formation=False, members=MEMBERS),
    PreVoteResponse(Term(5), Term(4), 1, vote_granted=False),
    append(),
    append(FIRST, command(5), prev=0, prev_term=0),
    append(command(5), members_entry(5, CHANGE), members_entry(5, CHANGE._replace(outgoing=()))),
    append(*(command(4, bytes(number)) for number in range(100)), Entry(Term(5), EntryKind.NOOP, b"")),
    AppendEntriesResponse(Term(5), Term(5), 7, success=True, match_index=Index(100)),
    AppendEntriesResponse(Term(5), Term(5), 7, success=False, match_index=Index(0), conflict_index=Index(1)),
    AppendEntriesResponse(
        Term(5), Term(5), 7, success=False, match_index=Index(0), conflict_index=Index(0), conflict_term=Term(0)
    ),
    chunk(b"hello"),
    chunk(b"x" * p.CHUNK_BYTES_MAX),
    InstallSnapshotResponse(Term(5), Term(5), 7, Index(9), offset=5, installed=False),
    TimeoutNow(Term(5)),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_a_message_round_trips_through_a_frame(message: Message) -> None:
    """[PAYLOAD-7] The decoded message is equal and has the same types, and the frame's name is the sender."""
    codec = new_node().messages
    frame = frame_of(codec.encode_raft("n1", message))
    assert frame.name == "n1"
    again = codec.decode(frame)
    assert again == message
    assert repr(again) == repr(message)


def fields_of(message: Message, **changes: object) -> tuple[int, dict[str, Any]]:
    frame = frame_of(new_node().messages.encode_raft("n1", message))
    return frame.type, msgpack.unpackb(frame.payload) | changes


def fault(message: Message, **changes: object) -> str:
    """Change some fields of a valid message, and return the rule and text of the decoding error."""
    kind, fields = fields_of(message, **changes)
    with pytest.raises(ProtocolError) as caught:
        new_node().messages.decode(Frame(kind, "n1", msgpack.packb(fields)))
    assert caught.value.code == "BAD_PAYLOAD"
    return f"{caught.value.rule}: {caught.value.text}"


# Entries.

GOOD = {"term": 5, "kind": "command", "data": b""}


@pytest.mark.parametrize(
    ("entries", "text"),
    [
        ([GOOD, None], "PAYLOAD-2: APPEND_ENTRIES_REQ.entries[1] is nil; expected a map of an entry's fields"),
        ([[5, "noop", b""]], "PAYLOAD-2: APPEND_ENTRIES_REQ.entries[0] is an array of 3; expected a map"),
        ([GOOD, {"term": 5, "data": b""}], "PAYLOAD-2: APPEND_ENTRIES_REQ.entries[1].kind is missing"),
        (
            [{**GOOD, "term": True}],
            f"PAYLOAD-3: APPEND_ENTRIES_REQ.entries[0].term is true; expected an integer 0 … {LARGEST}",
        ),
        ([{**GOOD, "term": 5.0}], "PAYLOAD-3: APPEND_ENTRIES_REQ.entries[0].term is 5.0; expected an integer"),
        ([{**GOOD, "term": -1}], "PAYLOAD-3: APPEND_ENTRIES_REQ.entries[0].term is -1; expected an integer"),
        (
            [GOOD, {**GOOD, "term": LARGEST + 1}],
            f"PAYLOAD-3: APPEND_ENTRIES_REQ.entries[1].term is {LARGEST + 1}; expected",
        ),
        (
            [{**GOOD, "kind": "config"}],
            "PAYLOAD-2: APPEND_ENTRIES_REQ.entries[0].kind is 'config'; expected one of members, ",
        ),
        (
            [{**GOOD, "kind": [1]}],
            "PAYLOAD-2: APPEND_ENTRIES_REQ.entries[0].kind is an array of 1; expected one of",
        ),
        ([{**GOOD, "data": "x"}], "PAYLOAD-4: APPEND_ENTRIES_REQ.entries[0].data is 'x'; expected a bin"),
        ("abc", "PAYLOAD-2: APPEND_ENTRIES_REQ.entries is 'abc'; expected an array"),
    ],
)
def test_an_invalid_entry_is_named(entries: object, text: str) -> None:
    """[PAYLOAD-2] … [PAYLOAD-4] The error gives the entry's index, the field, its value and what
    was expected.
    """
    assert fault(append(), entries=entries).startswith(text)


def test_unknown_fields_of_an_entry_are_ignored_unless_too_deep() -> None:
    """[PAYLOAD-1] [PAYLOAD-6] An entry follows the same rules for unknown fields as any other map."""
    kind, fields = fields_of(append(command(5)))
    fields["entries"][0]["trace"] = {"a": [1]}
    assert new_node().messages.decode(Frame(kind, "n1", msgpack.packb(fields))) == append(command(5))
    deep: Any = []
    for _ in range(260):
        deep = [deep]
    assert fault(append(), entries=[{**GOOD, "trace": deep}]).startswith("PAYLOAD-6: ")


@pytest.mark.parametrize(
    ("terms", "prev_term", "text"),
    [
        ([5, 4], 4, "term 5 at index 101 is followed by term 4; expected terms that never decrease"),
        ([3], 4, "term 4 at index 100 is followed by term 3; expected terms that never decrease"),
        ([4, 6], 4, "term 6 at index 102 is followed by term 5; expected terms that never decrease"),
    ],
)
def test_entry_terms_may_not_decrease_or_exceed_the_request_term(
    terms: list[int], prev_term: int, text: str
) -> None:
    """[APPEND-9] The terms of entries never decrease, and never exceed the term of the request."""
    entries = [{**GOOD, "term": term} for term in terms]
    expected = f"APPEND-9: APPEND_ENTRIES_REQ.entries: {text}"
    assert fault(append(prev_term=prev_term), entries=entries) == expected


@pytest.mark.parametrize("kinds", [["command"], ["noop", "members"]])
def test_the_first_entry_names_the_members(kinds: list[str]) -> None:
    """[FORM-8] Entry 1 must be of the kind `members`."""
    entries = [{**GOOD, "kind": kind} for kind in kinds]
    expected = (
        f"FORM-8: APPEND_ENTRIES_REQ.entries[0].kind is {kinds[0]}; expected a 'members' entry at index 1"
    )
    assert fault(append(prev=0, prev_term=0), entries=entries) == expected


@pytest.mark.parametrize("others", [(MEMBERS, (), ()), ((), MEMBERS, ()), ((), (), MEMBERS)])
def test_the_first_members_are_all_voters(others: tuple[Members, Members, Members]) -> None:
    """[FORM-8] Entry 1 may list only voters, even if its other lists would name the same servers."""
    entry = members_entry(5, Configuration(ID, MEMBERS, *others))
    rows = [entry._asdict()]
    assert fault(append(prev=0, prev_term=0), entries=rows).startswith(
        "FORM-8: APPEND_ENTRIES_REQ.entries[0].data of entry 1 has non-voting servers"
    )
    assert new_node().messages.decode(frame_of(new_node().messages.encode_raft("n1", append(entry))))


WITHOUT_VOTERS = Configuration(ID, ())


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"", "FRAME-5: {place} payload of 0 bytes: it is empty"),
        (encode_configuration(CHANGE) + b"\xc0", "FRAME-5: {place} payload of"),
        (
            msgpack.packb({"cluster_id": ID}),
            "FORM-8: {place}: a configuration must be a map of cluster_id, voters, ",
        ),
        (encode_configuration(WITHOUT_VOTERS), "FORM-8: {place}: voters must be"),
        (encode_configuration(CHANGE._replace(learners=MEMBERS[::-1])), "FORM-8: {place}: learners must be"),
        (
            encode_configuration(CHANGE._replace(newcomers=(server("n/4"),))),
            "HELLO-5: {place} has the node_id 'n/4'; expected 1 to 64 of the characters A-Z",
        ),
    ],
    ids=["empty", "two-values", "fields", "no-voters", "unsorted", "node-id"],
)
def test_an_invalid_configuration_is_refused_in_entries_and_snapshots(data: bytes, text: str) -> None:
    """[FORM-8] [MEMBERS-1] A configuration is validated at every log index, not only in entry 1."""
    entries = [GOOD, {**GOOD, "kind": "members", "data": data}]
    assert fault(append(), entries=entries).startswith(text.format(place="APPEND_ENTRIES_REQ.entries[1].data"))
    place = "INSTALL_SNAPSHOT_REQ.configuration"
    assert fault(chunk(b""), configuration=data).startswith(text.format(place=place))


# Member lists.


@pytest.mark.parametrize(
    ("members", "text"),
    [
        ([], "PAYLOAD-2: VOTE_REQUEST.members has 0 servers; expected 1 to 64"),
        (
            [server(f"n{n:02}") for n in range(65)],
            "PAYLOAD-2: VOTE_REQUEST.members has 65 servers; expected 1 to 64",
        ),
        (
            [server("b"), server("a")],
            "PAYLOAD-2: VOTE_REQUEST.members has 'b' before 'a'; expected distinct ids, sorted",
        ),
        (
            [server("a"), server("a", 2)],
            "PAYLOAD-2: VOTE_REQUEST.members has 'a' before 'a'; expected distinct ids",
        ),
        (
            [server("a"), server("B")],
            "PAYLOAD-2: VOTE_REQUEST.members has 'a' before 'B'; expected distinct ids",
        ),
        (
            [server("a b")],
            "HELLO-5: VOTE_REQUEST.members[0].node_id is 'a b'; expected 1 to 64 of the characters A-Z",
        ),
        ([["a"]], "PAYLOAD-2: VOTE_REQUEST.members[0] is an array of 1; expected [node_id, store_id]"),
        ([server("a"), None], "PAYLOAD-2: VOTE_REQUEST.members[1] is nil; expected [node_id, store_id]"),
        (
            [["a", b"short"]],
            "PAYLOAD-4: VOTE_REQUEST.members[0].store_id is b'short' of 5 bytes; expected a bin of 16 bytes",
        ),
        (
            [["a", "s" * 16]],
            f"PAYLOAD-4: VOTE_REQUEST.members[0].store_id is '{'s' * 16}'; expected a bin of 16 bytes",
        ),
        ([[1, b"s" * 16]], "HELLO-5: VOTE_REQUEST.members[0].node_id is 1; expected 1 to 64 of"),
    ],
)
def test_an_invalid_member_list_is_named(members: object, text: str) -> None:
    """[FORM-4] [FORM-6] A member list has 1 to 64 distinct node ids, sorted by their bytes."""
    assert fault(MESSAGES[0], members=members).startswith(text)


# Sizes.


def test_a_chunk_has_a_largest_size() -> None:
    """[SNAP-2] A chunk that is one byte longer than `chunk_bytes_max` is refused."""
    text = fault(chunk(b""), data=b"x" * (p.CHUNK_BYTES_MAX + 1))
    assert text == "SNAP-11: INSTALL_SNAPSHOT_REQ.data is 1,048,577 bytes; the limit is 1,048,576"


def test_a_frame_over_the_limit_is_refused_before_it_is_sent() -> None:
    """[FRAME-4] Encoding enforces the limit, so an oversized command is refused before it enters the log."""
    codec = MessageCodec(value_codec(), frame_bytes_max=1000)
    with pytest.raises(MessageTooLargeError, match="APPEND_ENTRIES_REQ frame of"):
        codec.encode_raft("n1", append(command(5, b"x" * 1000)))
