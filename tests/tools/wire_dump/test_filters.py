"""Filter expressions: what they match, and how errors in them are reported."""

from datetime import date
from decimal import Decimal
from uuid import UUID

import pytest

from conformance._protocol import HEARTBEAT
from conformance.wire.frame import Frame
from conformance.wire.message import encode, message
from conformance.wire.structs import Entry
from conformance.wire.value import Dataclass, EnumMember, pack
from tests.conformance.valid_messages import built
from tests.tools.wire_dump.samples import hello
from wire_dump.errors import FilterError
from wire_dump.read.events import BadBytes, FrameEvent
from wire_dump.select.actors import ActorTracker
from wire_dump.select.fields import ALIASES, METADATA_FIELDS, PAYLOAD_FIELDS, shown, values
from wire_dump.select.filters import parse

ENTRIES = [Entry(2, "noop", b""), Entry(3, "command", b"x")]
APPEND = built("APPEND_ENTRIES_REQ", term=3, prev_log_index=1, entries=ENTRIES)
ASK = encode(message("ASK_REQ", "$kv", id=1, message={"op": "put", "key": "x", "deep": [{"a": 1}, {"a": 2}]}))
ADD = encode(message("ACTOR_MSG", "counter", message=Dataclass("shop:Add", {"amount": 2.5})))
VOTE = encode(message("VOTE_RESPONSE", "n2", term=3, request_term=3, seq=1, vote_granted=True))
HELLO = Frame(4, b"n1", hello("n1")[9:])
ORDER = Dataclass(
    "shop:Order",
    {
        "note?": pack("gift"),
        "id": UUID(int=1),
        "day": date(2026, 1, 2),
        "price": Decimal("0.1"),
        "size": EnumMember("shop:Size", "large"),
        "tags": {"a", "b"},
        "rows": {7: "tea"},
    },
)
QUERY = encode(message("REQUESTS", "", requests=pack(["query", b"", 0, [[5, "cell/k3", pack(ORDER), None]]])))
STATUS = encode(message("ASK_REQ", "$jobs/shop:Pay", id=1, message=["status"]))
REPLY = encode(message("RESPONSES", "", responses=pack([[5, "ok", pack(7)]])))
WRONG = Frame(8, b"n2", b"\x80")


def event_for(frame: Frame) -> FrameEvent:
    return FrameEvent(1.5, 2, "n1", "n2", frame, 64, number=9)


HOLDS = [
    ("type==APPEND_ENTRIES_REQ and term>=3 and src=='n1'", APPEND, True),
    ('type==AE && term>3 || src!="n1"', APPEND, False),
    ('type=="AE"', APPEND, True),
    ("type==12", APPEND, True),
    ("type==heartbeat", Frame(HEARTBEAT, b"", b""), True),
    ("type in (AR, RV, 12)", APPEND, True),
    ("type in (AR)", APPEND, False),
    ("not type==AE", VOTE, True),
    ("!!(type==VR)", VOTE, True),
    ("entries>1", APPEND, True),
    ("entries==2", APPEND, True),
    ('entries.kind=="noop"', APPEND, True),
    ('entries.kind!="noop"', APPEND, False),
    ('entries.kind!="members"', APPEND, True),
    ('entries.data=="78"', APPEND, True),
    ("entries.term<prev_log_term", APPEND, False),
    ("term==entries.term", APPEND, True),
    ("match_index", APPEND, False),
    ("match_index!=5", APPEND, False),
    ("vote_granted", VOTE, True),
    ("vote_granted==true", VOTE, True),
    ("message.deep.a==true", ASK, False),
    ('message.op~"^p.t$"', ASK, True),
    ("message.deep.a==2", ASK, True),
    ("message.deep.b==2", ASK, False),
    ("message.amount>2.4", ADD, True),
    ("message.amount==2.5e0", ADD, True),
    ('message.tag contains "Add"', ADD, True),
    ("name=='$kv'", ASK, True),
    ("name contains 'oun'", ADD, True),
    ('store_id~"^6e31"', HELLO, True),
    ('kind=="PEER_LIST.hello"', HELLO, True),
    ("time>=1.5 and conn==2 and number==0x9 and offset==64 and size>10 and dst=='n2'", VOTE, True),
    ("fate=='passed'", VOTE, True),
    ('error=="BAD_PAYLOAD" and rule', WRONG, True),
    ("error", VOTE, False),
    ("message==nil", ASK, False),
    ("term==003", APPEND, True),
    ('requests contains "cell/k3"', QUERY, True),
    ('requests contains "cell/k4"', QUERY, False),
    ('requests ~ "cell/k[0-9]" and requests.kind == "query" and id == 5', QUERY, True),
    ("requests.context", QUERY, False),
    ('actor == "cell/k3" and actor == "cell"', QUERY, True),
    ('actor == "cell/k" or job', QUERY, False),
    ('job == "shop:Pay" and job == "Pay"', STATUS, True),
    ('job == "other:Pay"', STATUS, False),
    ('message == "shop:Order" and message contains "gif" and message.note == "gift"', QUERY, True),
    ('message.id ~ "-0+1$" and message.day > "2026-01-01" and message.price == 0.1', QUERY, True),
    ('message.size == "large" and message.tags == 2 and message.rows.7 == "tea"', QUERY, True),
    ('responses.status == "ok" and value == 7', REPLY, True),
    ('entries contains "noop" and entries.data == "x"', APPEND, True),
    ('type ~ "^VOTE" and not entries', VOTE, True),
    ("(type == AE or type == VR) and vote_granted", VOTE, True),
    ('kind == "PEER_LIST" and store_id contains "6E31"', HELLO, True),
    ("payload.offset == 0 and offset == 64", built("INSTALL_SNAPSHOT_REQ", offset=0), True),
]


@pytest.mark.parametrize(("text", "frame", "expected"), HOLDS)
def test_expressions_match_the_right_frames(text: str, frame: Frame, expected: bool) -> None:
    assert parse(text)(ActorTracker().label(event_for(frame))) is expected


INVALID_INPUTS = {
    'term<"a"': ("can never match: term is an unsigned integer", 5),
    'term!="3"': ("term is an unsigned integer", 6),
    "term<0": ("term is an unsigned integer", 5),
    "term in (1, 1.5)": ("term is an unsigned integer", 12),
    "term contains 1": ("term is an unsigned integer", 14),
    "term==nil": ("term is an unsigned integer", 6),
    "vote_granted==1": ("vote_granted is true or false", 14),
    "src==1": ("put the value in quotes", 5),
    "src~1": ("expected a regular expression in quotes", 4),
    "type==256": ("a number up to 255", 6),
    'entries=="x"': ("use contains", 9),
    'entries.kind=="batch"': ('one of "members", "noop", "command"', 14),
    'store_id=="6e31"': ("use contains for a part", 10),
    "term==src": ("incompatible types", 6),
    "match_index==leader_commit": ("no frame type has both fields", 13),
    "type==AE and vote_granted": ("no frame type fits both sides", 13),
    "term.x": ("there is no field term.x", 0),
    "voters": ("there is no field voters", 0),
    "node_id": ("did you mean peers.node_id or paused_by.node_id or members.node_id?", 0),
    "trm>3": ("did you mean term?", 0),
    "entries.index>3": ("there is no field entries.index; entries have term, kind, data", 0),
    "term>": ("expected a value", 5),
    "term>3 and": ("expected the name of a field", 10),
    "term>3 term<5": ("expected and, or, or the end", 7),
    "(term>3": ("expected a closing parenthesis", 7),
    "src==n1": ('write a string as "n1"', 5),
    'src=="n1': ("this string has no closing quote", 5),
    "success == False": ("there is no field False: write false", 11),
    "success == None": ("there is no field None: success is true or false", 11),
    "term == three": ("there is no field three: term is an unsigned integer", 8),
    "not HEARTBEAT": ("write heartbeat for Raft's heartbeats", 4),
    "term § 3": ("unexpected character", 5),
    "type = AE": ("write == for equal", 5),
    "AE": ("write type==AE", 0),
    "type==AX": ("there is no type AX", 6),
    'type=="AX"': ("there is no type AX", 6),
    'name~"(("': ("invalid regular expression", 7),
    "type in AE": ("expected an opening parenthesis", 8),
    "type in (AE": ("expected a comma or a closing parenthesis", 11),
    "and": ("expected the name of a field", 0),
    "": ("expected the name of a field", 0),
    "term==" + "9" * 5000: ("too many digits", 6),
    "(" * 60 + "term": ("more than 50 levels", 50),
}


@pytest.mark.parametrize("text", INVALID_INPUTS)
def test_an_error_is_marked_with_a_caret(text: str) -> None:
    """A filter error has three lines: the problem, the expression, and a caret under the offending position."""
    expected, at = INVALID_INPUTS[text]
    with pytest.raises(FilterError) as error:
        parse(text)
    sent, shown_text, caret = str(error.value).split("\n")
    assert expected in sent
    assert shown_text == "  " + text
    assert caret == "  " + " " * at + "^"


@pytest.mark.parametrize(
    ("template", "word", "advised"),
    [
        ("success == {}", "False", "false"),
        ("success != {}", "True", "true"),
        ("success in ({})", "TRUE", "true"),
        ("value == {}", "None", "nil"),
        ("value != {}", "null", "nil"),
        ("src == {}", "None", '"None"'),
        ("src == {}", "n1", '"n1"'),
    ],
)
def test_advice_for_an_unknown_word_is_accepted_when_pasted(template: str, word: str, advised: str) -> None:
    with pytest.raises(FilterError) as error:
        parse(template.format(word))
    problem = str(error.value).splitlines()[0]
    assert problem.split()[-1] == advised
    parse(template.format(advised))


def test_every_field_of_the_specification_has_a_name() -> None:
    """Filters know the specification's payload fields, and no frame type has two aliases."""
    assert {"term", "entries", "store_id", "leader_commit", "done", "found"} <= PAYLOAD_FIELDS
    assert not METADATA_FIELDS.keys() & {"term"}
    assert len(set(ALIASES.values())) == len(ALIASES)


def test_columns_are_text() -> None:
    """`-o fields=…` joins multiple values with commas, prints bytes as hex, and escapes control characters."""
    event = event_for(APPEND)
    assert shown(event, "entries.kind") == "noop,command"
    assert shown(event, "entries.data") == ",78"
    assert shown(event, "type") == "APPEND_ENTRIES_REQ"
    assert shown(event_for(VOTE), "vote_granted") == "true"
    assert shown(event_for(ASK), "message.deep.a") == "1,2"
    assert shown(event_for(HELLO), "match_index") == ""
    odd = event_for(encode(message("ACTOR_MSG", "a", message=["\x1b[2J", None, 1.0, [b"\0"]])))
    assert shown(odd, "message") == "['\\x1b[2J' nil 1.000000 [00]]"


def test_filters_know_the_fields_of_unreadable_bytes() -> None:
    """An event for unreadable bytes has metadata fields such as `conn` and `error`, but no payload fields."""
    bad_region = BadBytes(1.0, 3, "n1", "n2", 7, "a frame", "none")
    assert values(bad_region, "conn") == [3]
    assert values(bad_region, "error") == ["NOT_A_FRAME"]
    assert values(bad_region, "term") == []
