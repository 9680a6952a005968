"""Human-readable frame formats: one-line summaries, trees and annotated bytes."""

from time import process_time
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from conformance.wire.batch import Batch, stamp
from conformance.wire.describe import details, hexdump, summary, tree, value_text
from conformance.wire.frame import Frame
from conformance.wire.message import Entry, Message, Peer, Server, decode, encode, encode_configuration, message
from conformance.wire.msgpack_writer import Ext
from conformance.wire.value import Dataclass, DateTime, EnumMember, Ref, pack
from tests.conformance.strategies import KINDS, VALUES, examples, messages
from tests.conformance.valid_messages import built, valid

MEMBERS = (Server("n1", bytes(16)), Server("n2", bytes(16)))
CHANGE = encode_configuration(
    bytes(16),
    (MEMBERS[0], Server("n2", b"\1" * 16)),
    outgoing=MEMBERS,
    learners=(Server("n3", bytes(16)),),
)
"""A configuration in which n2 is being replaced by a server with a new disk, and n3 is a learner."""
DATA = bytes(range(0x40, 0x40 + 75))


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (
            message("ACTOR_MSG", "counter", message=Dataclass("s:Add", {"amount": 2})),
            "actor=counter s:Add(amount=2)",
        ),
        (message("LOOKUP_REQ", "c", id=7), "actor=c id=7"),
        (message("LOOKUP_RES", "c", id=7, found=False), "actor=c id=7 found=false"),
        (message("LOOKUP_RES", "c", id=7, found=True, actor_class="s:C"), "actor=c id=7 found=true class=s:C"),
        (
            valid("PEER_LIST.hello", boot_id=b"\xff" * 16, member=False),
            "lane=raft cluster='casty' size=3 address=h:1 client store=00000000… boot=ffffffff…",
        ),
        (message("PEER_LIST.peers", "n1", peers=(Peer("n2", "h:2"),)), "+1 peer n2=h:2"),
        (message("PEER_LIST.peers", "n1", peers=()), "+0 peers"),
        (
            message("PEER_LIST.peers", "n1", peers=(), cluster_id=b"\xc1" * 16, leader="n2"),
            "+0 peers cluster=c1c1c1c1… leader=n2",
        ),
        (message("ASK_REQ", "$kv", id=1, message={"op": "get"}), "actor=$kv id=1 {'op': 'get'}"),
        (message("ASK_REQ", "$kv", id=1, timeout_ms=50, message=None), "actor=$kv id=1 timeout=50ms nil"),
        (message("ASK_RES", "", id=1, value=None), "id=1 value=nil"),
        (
            message("ASK_RES", "", id=1, code="ACTOR_FAILED", error_type="E", text="a\nb"),
            "id=1 ACTOR_FAILED E 'a\\nb'",
        ),
        (valid("VOTE_REQUEST", formation=True), "term=5 last=(9,4) formation members=n1,n2,n3 seq=1"),
        (valid("PRE_VOTE_REQUEST"), "term=5 last=(9,4) members=n1,n2,n3 seq=1"),
        (valid("VOTE_RESPONSE"), "term=5 vote_granted=true seq=1"),
        (
            valid("PRE_VOTE_RESPONSE", term=6, vote_granted=False),
            "term=6 vote_granted=false request_term=5 seq=1",
        ),
        (valid("APPEND_ENTRIES_REQ"), "term=5 prev=(7,2) +2 entries 8..9 commit=7 seq=2"),
        (
            valid("APPEND_ENTRIES_REQ", entries=[Entry(2, "noop", b"")]),
            "term=5 prev=(7,2) +1 entry 8 commit=7 seq=2",
        ),
        (
            valid(
                "APPEND_ENTRIES_REQ",
                entries=(Entry(2, "command", b""), Entry(3, "members", CHANGE), Entry(3, "members", b"")),
            ),
            "term=5 prev=(7,2) +3 entries 8..10 configuration 9: (voters n1,n2/01010101; "
            "outgoing n1,n2/00000000; learners n3) configuration 10: (invalid) commit=7 seq=2",
        ),
        (message("TIMEOUT_NOW", "n1", term=3), "term=3"),
        (valid("APPEND_ENTRIES_REQ", entries=()), "term=5 prev=(7,2) heartbeat commit=7 seq=2"),
        (valid("APPEND_ENTRIES_RES"), "term=5 success=true match=9 seq=1"),
        (
            valid("APPEND_ENTRIES_RES", success=False, match_index=0, conflict_index=4, conflict_term=1),
            "term=5 success=false conflict=(4,1) seq=1",
        ),
        (
            valid("INSTALL_SNAPSHOT_REQ", configuration=CHANGE, size=1011, offset=5, data=b"hello "),
            "term=5 last=(9,5) configuration=(voters n1,n2/01010101; outgoing n1,n2/00000000; learners n3) "
            "offset=5 +6 of 1,011 bytes done seq=3",
        ),
        (valid("INSTALL_SNAPSHOT_RES", installed=False), "term=5 last=9 installed=false offset=1 seq=1"),
        (message("ERROR", "", code="BAD_PAYLOAD", rule="PAYLOAD-2", text="oh"), "BAD_PAYLOAD PAYLOAD-2 'oh'"),
        (message("PING", "", id=4, pong=False), "id=4"),
        (message("PING", "", id=4, pong=True), "id=4 pong"),
        (message("HEARTBEAT", "", payload=b"\xc0"), "payload=bin c0 (1 bytes)"),
        (message("PING", "", id=None), "id=nil"),
        (message("VOTE_REQUEST", "n1", term="x\x1b", members=[1]), "term='x\\x1b' members=[1]"),
    ],
    ids=lambda value: value.kind if isinstance(value, Message) else "",
)
def test_message_is_summarized_in_one_line(sent: Message, expected: str) -> None:
    """Any message, valid or not, is summarized in one line without terminal control characters."""
    assert summary(sent) == f"{sent.kind} {expected}"


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ([1, 2, 3, 4, 5, 6, 7, 8], "[1, 2, 3, 4, 5, 6, … 2 more]"),
        ((True, 1.0, None), "(true, 1.0, nil)"),
        ({1}, "{1}"),
        ([[[[[1]]]]], "[[[[…]]]]"),
        (b"\x00" * 9, "bin 0000000000000000… (9 bytes)"),
        ("x" * 50, f"{'x' * 40!r}…, 50 characters"),
        (EnumMember("s:Color", (1, 2)), "s:Color((1, 2))"),
        (Ref("n1", "@7"), "ref n1/@7"),
        (DateTime("2024-10-27T02:30:00.000000", 1, "UTC"), "2024-10-27T02:30:00.000000 UTC fold"),
        (["y" * 40] * 6, "[" + ", ".join([repr("y" * 40)] * 6)[:159] + "…"),
    ],
)
def test_value_is_summarized_briefly(value: Any, expected: str) -> None:
    assert value_text(value) == expected


def test_an_integer_of_many_digits_is_not_spelled_out() -> None:
    """Converting a huge integer to decimal is slow, and Python refuses to do it."""
    assert value_text({"x": 10**5000}) == "{'x': an integer of 16,610 bits}"


ZEROS = " ".join(["00"] * 16)
TREE = f"""\
0000+1     type = 12 APPEND_ENTRIES_REQ  (u8)
0001+2     name_length = 2  (u16)
0003+2     name = 'n1'  (utf8)
0005+4     payload_length = 197  (u32)
0009+197   payload = a map of 7  (fixmap)
000f+1       term = 1  (positive fixint)
0014+1       seq = 2  (positive fixint)
0024+1       prev_log_index = 0  (positive fixint)
0033+1       prev_log_term = 0  (positive fixint)
003c+119     entries = an array of 1  (fixarray)
003d+118       entries[0] = a map of 3  (fixmap)
0043+1           entries[0].term = 1  (positive fixint)
0049+8           entries[0].kind = 'members'  (fixstr)
0056+93          entries[0].data = bin 85 aa 63 6c 75 73 74 65 72 5f 69 64 c4 10 00 00… of 91 bytes  (bin 8)
0064+18            entries[0].data.cluster_id = bin {ZEROS} of 16 bytes  (bin 8)
007d+23            entries[0].data.voters = an array of 1  (fixarray)
007e+22              entries[0].data.voters[0] = an array of 2  (fixarray)
007f+3                 entries[0].data.voters[0].node_id = 'n1'  (fixstr)
0082+18                entries[0].data.voters[0].store_id = bin {ZEROS} of 16 bytes  (bin 8)
009d+1             entries[0].data.outgoing = an array of 0  (fixarray)
00a7+1             entries[0].data.learners = an array of 0  (fixarray)
00b2+1             entries[0].data.newcomers = an array of 0  (fixarray)
00c1+3       leader_commit = 300  (uint 16)
00c9+5       more = an array of 2  (fixarray)
00ca+1         more[0] = 1  (positive fixint)
00cb+3         more[1] = extension 99: of no known code, a body of 1 bytes  (fixext 1)
"""


def test_frame_is_described_as_a_tree_of_fields() -> None:
    """The tree expands entry 1 but not unknown fields, and uses the same paths as decoding errors."""
    data = encode_configuration(bytes(16), MEMBERS[:1])
    first = {"term": 1, "prev_log_index": 0, "prev_log_term": 0, "entries": [Entry(1, "members", data)]}
    frame = built("APPEND_ENTRIES_REQ", **first, leader_commit=300, more=(1, Ext(99, b"?")))
    assert [str(line) for line in tree(frame)] == TREE.splitlines()


def test_the_configuration_in_a_snapshot_is_in_its_tree() -> None:
    """MEMBERS-2."""
    shown = {line.path: line.text for line in tree(built("INSTALL_SNAPSHOT_REQ"))}
    assert shown["configuration.voters[2].node_id"] == "'n3'"


BATCH = Batch(stamp(2, 1), stamp(2, 4), 1700, [(b"a", b"b")], {b"k": None}).encode()


def test_a_batch_is_in_the_summary_and_the_tree() -> None:
    """[REQUEST-1] [REPLICA-2] Only real batches are expanded. A user's command is not mistaken for one, even
    after a recovery.
    """
    commands = (BATCH, b"\xc1\xc1" + bytes(8) + pack(1), pack(1), b"\xc1")
    sent = valid("APPEND_ENTRIES_REQ", entries=[Entry(3, "command", data) for data in commands])
    batches = "batches 8 (2.4 after 2.1, 2 writes), 11 (invalid)"
    assert details(sent) == f"term=5 prev=(7,2) +4 entries 8..11 {batches} commit=7 seq=2"
    shown = {line.path: line.text for line in tree(encode(sent)) if ".data." in line.path}
    assert shown["entries[0].data.time"] == "1700"
    assert "entries[0].data.ranges[0].stop" in shown
    assert all(path.startswith("entries[0].") for path in shown)


def test_nested_value_is_described_as_a_tree() -> None:
    lines = tree(Frame(1, b"", pack([Dataclass("s:A", {"x": (None,)}), b""])))
    assert [(line.path, line.text, line.depth) for line in lines[3:]] == [
        ("message", "an array of 2", 0),
        ("message[0]", "extension 1: dataclass, a body of 12 bytes", 1),
        ("message[0][0]", "'s:A'", 2),
        ("message[0][1]", "a map of 1", 2),
        ("message[0][1].x", "extension 3: tuple, a body of 2 bytes", 3),
        ("message[0][1].x[0]", "nil", 4),
        ("message[1]", "bin of 0 bytes", 1),
    ]


def test_tree_shows_the_readable_part_of_a_broken_frame() -> None:
    lines = tree(Frame(17, b"", bytes.fromhex("83 a2 6964 07 a1 78 92 01 c1")))
    assert [line.path for line in lines[3:]] == ["", "id", "x", "x[0]"]


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
@examples(12)
@given(st.data())
def test_every_field_is_in_the_tree_with_its_bytes(kind: str, drawn: st.DataObject) -> None:
    frame = encode(drawn.draw(messages(kind)))
    data = frame.encode()
    places = {line.path: data[line.start : line.end] for line in reversed(tree(frame))}
    for name, value in decode(frame).fields.items():
        if isinstance(value, int | str | bytes | None):
            assert places[name] == pack(value)
    assert data[: frame.payload_start] == b"".join(
        places.get(name, b"") for name in ("type", "name_length", "name", "payload_length")
    )


@pytest.mark.extended
@examples()
@given(VALUES)
def test_any_value_is_summarized_in_one_short_line(value: Any) -> None:
    assert len(value_text(value)) <= 200
    assert value_text(value).isprintable()


@pytest.mark.parametrize(
    ("start", "end", "expected"),
    [
        (
            0x12,
            0x13,
            """\
0000 | 40 41 42 43 44 45 46 47 48 49 4a 4b 4c 4d 4e 4f | @ABCDEFGHIJKLMNO
0010 | 50 51 52 53 54 55 56 57 58 59 5a 5b 5c 5d 5e 5f | PQRSTUVWXYZ[\\]^_
             ^^ term
0020 | 60 61 62 63 64 65 66 67 68 69 6a 6b 6c 6d 6e 6f | `abcdefghijklmno""",
        ),
        (
            0x3F,
            0x42,
            """\
0020 | 60 61 62 63 64 65 66 67 68 69 6a 6b 6c 6d 6e 6f | `abcdefghijklmno
0030 | 70 71 72 73 74 75 76 77 78 79 7a 7b 7c 7d 7e 7f | pqrstuvwxyz{|}~.
                                                    ^^
0040 | 80 81 82 83 84 85 86 87 88 89 8a                | ...........
       ^^ ^^ term""",
        ),
        (
            75,
            75,
            """\
0030 | 70 71 72 73 74 75 76 77 78 79 7a 7b 7c 7d 7e 7f | pqrstuvwxyz{|}~.
0040 | 80 81 82 83 84 85 86 87 88 89 8a                | ...........
                                        ^ term""",
        ),
    ],
)
def test_hexdump_marks_a_byte_range_with_carets(start: int, end: int, expected: str) -> None:
    """The dump has a line of context around the marked bytes, and an empty range marks a position."""
    assert hexdump(DATA, start, end, "term") == expected


def test_hexdump_elides_the_middle_of_a_long_range() -> None:
    lines = hexdump(bytes(1000), 16, 500).splitlines()
    assert [int(line[:4], 16) for line in lines if "|" in line] == [*range(0, 64, 16), *range(464, 528, 16)]
    assert "     … 400 bytes" in lines


def test_hexdump_does_not_format_the_lines_it_elides() -> None:
    """A hex dump of 16 MiB takes less than a second of CPU time, because only the lines shown are formatted."""
    began = process_time()
    assert hexdump(bytes(1 << 24), 0, 1 << 24).count("\n") == 12
    assert process_time() - began < 1


def test_hexdump_handles_no_marked_range_and_empty_input() -> None:
    assert hexdump(DATA).count("\n") == 4
    assert "^^" not in hexdump(DATA)
    assert hexdump(b"", 0, 0) == f"0000 | {'':47} | \n       ^"
