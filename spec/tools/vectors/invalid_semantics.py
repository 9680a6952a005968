"""Invalid vectors: payloads whose fields contradict each other, and user values that cannot be decoded."""

from typing import Any

from spec.tools.vectors.hello import CLUSTER
from spec.tools.vectors.messaging import dataclass
from spec.tools.vectors.msgpack_encoder import Plain, binary, extension, fields, frame, mapping, packed, uint
from spec.tools.vectors.raft import (
    COMMAND,
    CONFIGURATION,
    MEMBERS,
    append,
    chunk,
    configuration,
    entry,
    server,
    vote_req,
)
from spec.tools.vectors.values import enum, member, moment
from spec.tools.vectors.vector import Group, invalid


def conflict(id: str, type: int, payload: Plain, comment: str, *rules: str) -> Any:
    return invalid(
        f"BAD-{id}", frame(type, "n1", payload), comment, *rules, stage="semantic", error="BAD_PAYLOAD"
    )


def mistyped(id: str, type: int, payload: Plain, comment: str, *rules: str) -> Any:
    return invalid(
        f"BAD-{id}", frame(type, "n1", payload), comment, *rules, stage="schema", error="BAD_PAYLOAD"
    )


def members(id: str, comment: str, *servers: Plain) -> Any:
    return conflict(f"MEMBERS-{id}", 7, vote_req(members=servers), comment, "PAYLOAD-3", "FORM-4")


TOO_MANY = tuple(server(f"n{number:02}", number) for number in range(65))
UNSORTED: Plain = [server("n2", 2), server("n1", 1)]


def without(name: str) -> bytes:
    """A configuration that lacks this field."""
    lists: dict[str, Plain] = {"voters": MEMBERS, "outgoing": [], "learners": [], "newcomers": []}
    content = {"cluster_id": CLUSTER, **lists}
    del content[name]
    return packed(fields(**content))


def changed(data: bytes) -> Plain:
    """A request with a configuration at index 101."""
    return append(entry(5, "members", data))


CONFIGURATIONS: tuple[tuple[str, bytes, str, tuple[str, ...]], ...] = (
    ("EMPTY", b"", "no bytes", ()),
    ("NO-MSGPACK", b"\xc1", "no msgpack", ()),
    ("TRAILING", CONFIGURATION + b"\xc0", "and nothing else", ()),
    ("ARRAY", packed([CLUSTER, MEMBERS, [], [], []]), "an array of the fields", ()),
    ("NO-CLUSTER", without("cluster_id"), "no cluster id", ()),
    ("CLUSTER-SHORT", configuration(cluster_id=b"c" * 15), "a short cluster id", ()),
    ("NO-MEMBERS", packed(fields(cluster_id=CLUSTER)), "no members", ()),
    ("VERSION-1", packed(fields(cluster_id=CLUSTER, members=MEMBERS)), "that of protocol version 1", ()),
    *(
        (f"NO-{name.upper()}", without(name), f"{name} is missing", ())
        for name in ("voters", "outgoing", "learners", "newcomers")
    ),
    ("NOBODY", configuration(voters=[]), "no server votes", ("MEMBERS-1",)),
    ("UNSORTED", configuration(voters=UNSORTED), "not in the order of their bytes", ("MEMBERS-1",)),
    ("NODE-ID", configuration(voters=[server("n/1", 1)]), "an id that no node can have", ("HELLO-5",)),
    ("STORE", configuration(voters=[["n1", b"s"]]), "a short store id", ()),
)

LISTS = ("outgoing", "learners", "newcomers")
"""The lists of a configuration that may be empty."""

RAFT = Group(
    "invalid/raft.json",
    "Invalid member lists and entries",
    (
        members("EMPTY", "No members"),
        members("UNSORTED", "Not in the order of their bytes", server("n2", 2), server("n1", 1)),
        members("CASE", "Capitals come before small letters", server("n1", 1), server("N2", 2)),
        members("TWICE", "A node id twice, with two stores", server("n1", 1), server("n1", 2)),
        members("65", "One more than members_max", *TOO_MANY),
        members("NODE-ID", "An id that no node can have", server("n/1", 1)),
        mistyped("MEMBERS-STORE", 7, vote_req(members=[["n1", b"s"]]), "A short store id", "PAYLOAD-4"),
        mistyped("MEMBERS-PAIR", 7, vote_req(members=[["n1"]]), "A store id is missing", "PAYLOAD-2"),
        mistyped(
            "MEMBERS-TRIPLE",
            7,
            vote_req(members=[["n1", b"s" * 16, None]]),
            "An array holds its fields and no more",
            "PAYLOAD-2",
        ),
        conflict("MEMBERS-PRE-VOTE", 18, vote_req(members=[]), "No members, in a pre-vote", "PAYLOAD-3"),
        conflict(
            "MEMBERS-SNAPSHOT",
            14,
            chunk(b"", 0, done=False, members=[]),
            "No members, in a snapshot",
            "PAYLOAD-3",
        ),
        conflict("ENTRIES-FALL", 12, append(entry(5, "noop"), entry(4, "noop")), "Terms that fall", "APPEND-9"),
        conflict("ENTRIES-START", 12, append(entry(3, "noop")), "A term below prev_log_term", "APPEND-9"),
        conflict("ENTRIES-FUTURE", 12, append(entry(6, "noop")), "A term above the request's", "APPEND-9"),
        conflict(
            "ENTRIES-ZERO", 12, append(prev=(0, 1), commit=0), "Index 0 has no other term than 0", "APPEND-9"
        ),
        conflict("ENTRIES-NOOP", 12, append(entry(5, "noop", b"x")), "A no-op with data", "FORM-8"),
        *(
            conflict(
                f"CONFIGURATION-{id}",
                12,
                append(entry(1, "members", data), prev=(0, 0), commit=0),
                f"Entry 1 is not a valid configuration: {comment}",
                "FORM-8",
                *rules,
            )
            for id, data, comment, rules in CONFIGURATIONS
        ),
        *(
            conflict(
                f"FIRST-{name.upper()}",
                12,
                append(entry(1, "members", configuration(**{name: MEMBERS})), prev=(0, 0), commit=0),
                f"Entry 1 has {name}",
                "FORM-8",
                "FORM-6",
            )
            for name in LISTS
        ),
        *(
            conflict(
                f"CHANGE-{name.upper()}-{id}",
                12,
                changed(configuration(**{name: servers})),
                f"A later configuration whose {name} are {comment}",
                "FORM-8",
                "MEMBERS-1",
            )
            for name in LISTS
            for id, servers, comment in (
                ("UNSORTED", UNSORTED, "not in the order of their bytes"),
                ("TWICE", [server("n1", 1), server("n1", 2)], "two stores of one node"),
                ("65", TOO_MANY, "one more than members_max"),
            )
        ),
        conflict("CHANGE-NOBODY", 12, changed(configuration(voters=[])), "No server votes", "FORM-8"),
        conflict(
            "CHANGE-SECOND",
            12,
            append(entry(5, "members", CONFIGURATION), entry(5, "members", b"\x80")),
            "The second configuration in a request is empty",
            "FORM-8",
        ),
        *(
            conflict(
                f"SNAPSHOT-CONFIGURATION-{id}",
                14,
                chunk(b"hello", 0, done=False, configuration=data),
                f"The configuration in a snapshot is not valid: {comment}",
                "FORM-8",
                *rules,
            )
            for id, data, comment, rules in CONFIGURATIONS
        ),
        conflict(
            "SNAPSHOT-ZERO",
            14,
            chunk(b"hello", 0, done=False, last_included_index=0, last_included_term=0),
            "A snapshot of no entry",
            "SNAP-11",
        ),
        conflict(
            "SNAPSHOT-TERM",
            14,
            chunk(b"hello", 0, done=False, last_included_term=6),
            "It ends in a term above the request's",
            "SNAP-10",
        ),
        conflict("ENTRIES-COMMAND", 12, append(COMMAND, prev=(0, 0)), "A command at index 1", "FORM-8"),
        mistyped("ENTRY-TERM", 12, append(fields(term=True, kind="noop", data=b"")), "A bool", "PAYLOAD-3"),
        mistyped("ENTRY-KIND", 12, append(entry(5, "config")), "A kind that is none of the three", "PAYLOAD-2"),
        mistyped("ENTRY-DATA", 12, append(fields(term=5, kind="noop", data="")), "A str", "PAYLOAD-4"),
        mistyped("ENTRY-MISSING", 12, append(fields(term=5, data=b"")), "No kind", "PAYLOAD-2"),
        mistyped("ENTRY-THIRD", 12, append(COMMAND, COMMAND, None), "The third is no map", "PAYLOAD-2"),
        mistyped("PEER-ADDRESS", 4, fields(peers=[["n2", None]]), "No address", "PAYLOAD-2"),
        mistyped("PEER-ALONE", 4, fields(peers=[["n2"]]), "No address at all", "PAYLOAD-2"),
        conflict("ANSWER-NOTHING", 6, fields(id=1), "Neither value nor code", "PAYLOAD-2"),
        conflict(
            "ANSWER-BOTH", 6, fields(id=1, value=None, code="ACTOR_FAILED"), "Value and code", "PAYLOAD-2"
        ),
        invalid(
            "BAD-ANSWER-VALUE",
            frame(6, "", fields(id=1, value=extension(99, b"?"))),
            "A reply that cannot be decoded fails its ask; nothing is sent",
            "VALUE-4",
            stage="semantic",
            error=(),
        ),
    ),
)


def undecodable(id: str, value: Plain, comment: str, *rules: str, code: str = "BAD_MESSAGE") -> Any:
    """An ask with this value as its message. The rest of the frame is valid, so the ask gets an answer."""
    wire = frame(5, "echo", fields(id=1, timeout_ms=5000, message=value))
    return invalid(f"BAD-VALUE-{id}", wire, comment, *(rules or ("VALUE-4",)), stage="semantic", error=code)


def unknown(id: str, name: str, comment: str, /, **values: Plain) -> Any:
    value = extension(1, [name, fields(**values)])
    return undecodable(id, value, comment, "VALUE-2", code="UNKNOWN_TYPE")


def in_message(id: str, value: Plain, comment: str, rule: str) -> Any:
    """The value in an ACTOR_MSG, which is dropped."""
    return invalid(f"BAD-VALUE-{id}", frame(1, "echo", value), comment, rule, stage="semantic", error=())


POPEN = extension(1, ["subprocess:Popen", fields(args=["touch", "canary"])])

NAN = float("nan")
EQUAL_PAIRS = (
    ("KINDS", 1, 1.0, "1 and 1.0 are equal"),
    ("BOOL", True, 1, "true and 1 are equal"),
    ("ZEROS", 0.0, -0.0, "0.0 and -0.0 are equal"),
    ("NAN", NAN, NAN, "NaN is equal to itself"),
    ("FORMATS", 1, uint(1, 8), "1 is 1 in every format"),
    ("NAN-TUPLE", extension(3, [NAN]), extension(3, [NAN]), "NaN, within a tuple, too"),
    ("NAN-FROZENSET", extension(5, [NAN]), extension(5, [NAN]), "NaN, within a frozenset, too"),
    ("NAN-DECIMAL", extension(11, "NaN"), extension(11, "NaN"), "The decimal NaN is, too"),
    ("NAN-COMPLEX", extension(14, [NAN, NAN]), extension(14, [NAN, NAN]), "The complex NaN is, too"),
)


def equality_rules(why: str) -> tuple[str, ...]:
    """VALUE-8: whether two NaN are equal must not depend on the process that reads them."""
    return ("VALUE-6", "VALUE-8") if why.startswith("NAN") else ("VALUE-6",)


VALUES = Group(
    "invalid/values.json",
    "Asks whose message cannot be decoded. They are answered with the code and have no other effect",
    (
        unknown("UNKNOWN-TYPE", "shop.orders:Refund", "No type of this name is loaded", id=1),
        unknown("UNKNOWN-MODULE", "no.such.module:Thing", "An unloaded module, which must stay unloaded"),
        unknown("UNTRUSTED", "shop_canary:Canary", "The same; the test detects its import"),
        unknown("POPEN", "subprocess:Popen", "A class that is no dataclass", args=["true"]),
        unknown("FUNCTION", "os:system", "No class at all", command="true"),
        unknown("BUILTIN", "builtins:eval", "A builtin", source="1"),
        unknown("NO-COLON", "shop.orders.Add", "A dot where the colon should be"),
        unknown("LOCAL", "shop.orders:make.<locals>.Add", "A class that is local to a function"),
        unknown("DUNDER", "shop.orders:Add.__init__", "An attribute of a type that is admitted"),
        unknown("EMPTY-NAME", "", "No name"),
        unknown("LONG-NAME", "shop.orders:" + "A" * 5000, "A name that no log line should repeat"),
        undecodable("UNKNOWN-ENUM", enum("Size", 1), "An unknown enum", "VALUE-2", code="UNKNOWN_TYPE"),
        undecodable("ENUM-AS-DATACLASS", dataclass("Color", value=1), "An enum is no dataclass"),
        undecodable("DATACLASS-AS-ENUM", enum("Add", 1), "A dataclass is no enum"),
        undecodable("ENUM-VALUE", enum("Color", 99), "A value without a member"),
        undecodable(
            "MOVED",
            extension(1, ["shop.basket:Get", mapping()]),
            "Only replicated actors and their clients read a type that has moved",
            "VALUE-11",
            code="UNKNOWN_TYPE",
        ),
        undecodable("MEMBER-NAME", member("Color", "PINK"), "A name without a member", "VALUE-10"),
        undecodable("MEMBER-VALUE", member("Color", 1), "A value is no name", "VALUE-10"),
        undecodable("MISSING-FIELD", dataclass("Item", name="tea"), "price has no default", "VALUE-3"),
        undecodable("POST-INIT", dataclass("Add", amount=1000), "The constructor refuses it", "VALUE-3"),
        undecodable("DATACLASS-KEY", extension(1, ["shop.orders:Add", mapping((1, None))]), "A field's name"),
        undecodable("DATACLASS-SHORT", extension(1, ["shop.orders:Get"]), "No fields"),
        undecodable("DATACLASS-MAP", extension(1, fields(type="shop.orders:Get")), "A map for a body"),
        undecodable("CODE-0", extension(0, b"?"), "A code that is not in the table"),
        undecodable("CODE-19", extension(19, []), "An empty body for a table, or an unknown code"),
        undecodable("SHARED", extension(20, [0, [1]]), "Only stored attributes are shared", "VALUE-16"),
        undecodable("CODE-21", extension(21, []), "The first code that is not defined"),
        undecodable("CODE-127", extension(127, b"?"), "The last code for applications"),
        undecodable("TIMESTAMP-32", extension(-1, bytes(4)), "msgpack's timestamps are not used"),
        undecodable("TIMESTAMP-64", extension(-1, bytes(8)), "A timestamp in 64 bits"),
        undecodable("TIMESTAMP-96", extension(-1, bytes(12)), "A timestamp in 96 bits"),
        undecodable("TIMESTAMP-LONG", extension(-1, bytes(4), width=4), "A timestamp in a long format"),
        undecodable("TIMESTAMP-WITHIN", [255, [extension(-1, bytes(4))]], "A timestamp within a value"),
        undecodable("CODE-MINUS-2", extension(-2, b"?"), "Negative codes are msgpack's own"),
        undecodable("BODY-EMPTY", extension(3, b""), "A tuple without a body"),
        undecodable("BODY-TRAILING", extension(3, packed([]) + b"\xc0"), "A body of two values"),
        undecodable("BODY-CUT", extension(3, b"\x92\x01"), "A body that is cut off"),
        undecodable(
            "BODY-LENGTH", extension(3, b"\xdd\xff\xff\xff\xff"), "A body that announces four billion elements"
        ),
        undecodable("BODY-UTF8", extension(8, b"\xa1\xff"), "A body with a bad str"),
        undecodable("TUPLE-MAP", extension(3, mapping()), "A map is no tuple"),
        undecodable("TUPLE-NIL", extension(3, None), "nil is no tuple"),
        undecodable("SET-TWICE", extension(4, [1, 1]), "An element twice"),
        undecodable("SET-OF-ARRAY", extension(4, [[]]), "An element that can change"),
        undecodable("FROZENSET-TWICE", extension(5, ["a", "a"]), "An element twice"),
        undecodable("REF-ALONE", extension(2, ["n1"]), "A ref without a name"),
        undecodable("REF-NIL", extension(2, [None, "counter"]), "A ref to no node"),
        undecodable("DATETIME-TEXT", moment(7, "yesterday"), "No time"),
        undecodable("DATETIME-SHORT", moment(7, "2024-02-29T12:00:00"), "Without microseconds"),
        undecodable("DATETIME-Z", moment(7, "2024-02-29T12:00:00.000000Z"), "UTC is +00:00"),
        undecodable("DATETIME-FEBRUARY", moment(7, "2023-02-29T12:00:00.000000"), "A day that never was"),
        undecodable("DATETIME-FOLD", moment(7, "2024-02-29T12:00:00.000000", 2), "fold is 0 or 1"),
        undecodable(
            "DATETIME-PATH", moment(7, "2024-02-29T12:00:00.000000", 0, "../../etc/passwd"), "Not a zone"
        ),
        undecodable("DATETIME-ROOT", moment(7, "2024-02-29T12:00:00.000000", 0, "/etc/localtime"), "A path"),
        undecodable("DATETIME-NOWHERE", moment(7, "2024-02-29T12:00:00.000000", 0, "No/Where"), "Unknown zone"),
        undecodable(
            "DATETIME-TWO-ZONES",
            moment(7, "2024-02-29T12:00:00.000000+01:00", 0, "Europe/Berlin"),
            "Offset and zone",
        ),
        undecodable("DATETIME-PAIR", extension(7, ["2024-02-29T12:00:00.000000", 0]), "No zone field"),
        undecodable("DATE-WEEK", extension(8, "2024-W09-4"), "A week date of ISO 8601"),
        undecodable("DATE-COMPACT", extension(8, "20240229"), "The compact form of ISO 8601"),
        undecodable("DATE-BIN", extension(8, binary(b"2024-02-29")), "A bin is no str"),
        undecodable("TIME-24", moment(9, "24:00:00.000000"), "There is no hour 24"),
        undecodable("TIMEDELTA-SECONDS", extension(10, [0, 86400, 0]), "86,400 seconds"),
        undecodable("TIMEDELTA-NEGATIVE", extension(10, [0, -1, 0]), "Only days are negative"),
        undecodable("TIMEDELTA-BOOL", extension(10, [True, 0, 0]), "true is not 1"),
        undecodable("TIMEDELTA-LARGE", extension(10, [2**63, 0, 0]), "Too long"),
        undecodable("DECIMAL-TEXT", extension(11, "1,5"), "No number", "VALUE-7"),
        undecodable("DECIMAL-SPACE", extension(11, " 1"), "Not as it is printed", "VALUE-7"),
        undecodable("DECIMAL-SMALL-E", extension(11, "1e+3"), "The exponent needs a capital E", "VALUE-7"),
        undecodable("UUID-SHORT", extension(12, bytes(15)), "15 bytes"),
        undecodable("UUID-LONG", extension(12, bytes(17)), "17 bytes"),
        undecodable("BIGINT-SMALL", extension(13, (1).to_bytes(9)), "1 has a format of its own"),
        undecodable("BIGINT-LARGEST-UINT", extension(13, (2**64 - 1).to_bytes(9)), "2^64-1 has one, too"),
        undecodable("BIGINT-PADDED", extension(13, (2**64).to_bytes(10)), "A byte more than needed"),
        undecodable("BIGINT-EMPTY", extension(13, b""), "No bytes"),
        undecodable("COMPLEX-INTS", extension(14, [1, 2]), "1 is not 1.0"),
        undecodable("COMPLEX-ONE", extension(14, [1.0]), "Half a number"),
        undecodable("DEQUE-OVERFULL", extension(15, [[None, None], 1]), "More items than maxlen"),
        undecodable("DEQUE-BOOL", extension(15, [[], True]), "true is not 1"),
        undecodable("DEQUE-LARGE", extension(15, [[], 2**63]), "maxlen is too large"),
        undecodable("DEFAULTDICT-FACTORY", extension(16, ["exit", mapping()]), "No such factory"),
        undecodable("COUNTER-ARRAY", extension(17, ["a"]), "An array is no map"),
        undecodable("SET-OF-COUNTER", extension(4, [extension(17, mapping())]), "An element that can change"),
        undecodable("DEEP-WITHIN", [fields(a=extension(3, [extension(99, b"?")]))], "Deep inside"),
        undecodable("MAP-KEY", mapping((mapping(), False)), "A key that can change"),
        *(
            undecodable(f"SET-{why}", extension(4, [one, other]), comment, *equality_rules(why))
            for why, one, other, comment in EQUAL_PAIRS
        ),
        *(
            undecodable(f"MAP-{why}", mapping((one, False), (other, False)), comment, *equality_rules(why))
            for why, one, other, comment in EQUAL_PAIRS
        ),
        undecodable("SET-OF-TUPLE", extension(4, [extension(3, [[]])]), "It holds an array"),
        undecodable("MAP-TUPLE-KEY", mapping((extension(3, [mapping()]), None)), "It holds a map", "VALUE-1"),
        undecodable("REF-NODE", extension(2, ["n/1", "a"]), "No node id", "VALUE-7"),
        undecodable("REF-NAME", extension(2, ["n1", ""]), "No name", "VALUE-7"),
        undecodable(
            "DATETIME-MINUS-ZERO",
            moment(7, "2024-02-29T12:00:00.000000-00:00"),
            "UTC is +00:00, and never -00:00",
        ),
        undecodable("DATETIME-YEAR", moment(7, "0000-01-01T00:00:00.000000"), "There was no year 0", "VALUE-7"),
        undecodable(
            "DATETIME-OFFSET-DAY",
            moment(7, "2024-02-29T12:00:00.000000+24:00"),
            "An offset of a day",
            "VALUE-7",
        ),
        undecodable("DATETIME-LEAP", moment(7, "2016-12-31T23:59:60.000000+00:00"), "No second is 60"),
        undecodable("TIMEDELTA-DAYS", extension(10, [1_000_000_000, 0, 0]), "A day too many", "VALUE-7"),
        *(
            undecodable(f"DECIMAL-{why}", extension(11, digits), comment, "VALUE-7")
            for why, digits, comment in (
                ("E0", "1E+0", "The shortest form is 1"),
                ("MILLE", "1000E-3", "The right form is 1.000"),
                ("PLUS", "+1", "A positive decimal has no sign"),
                ("ZERO-BEFORE", "01", "A decimal has no leading zero"),
                ("POINT", "1.", "A point needs a digit after it"),
                ("EXPONENT", "1E+1000000000000000000", "An exponent of 19 digits"),
                ("INF", "Inf", "Its name is Infinity"),
            )
        ),
        in_message("MESSAGE-UNKNOWN", POPEN, "A message of an unknown type is dropped", "VALUE-2"),
        in_message("MESSAGE-CODE", extension(99, b"?"), "The same for an unknown extension code", "VALUE-4"),
    ),
)
