"""Invalid vectors: broken frames, payloads that are not msgpack, and wrong first frames."""

from typing import Any

from spec.tools.vectors.frames import PING
from spec.tools.vectors.hello import BOOT, hello_fields
from spec.tools.vectors.msgpack_encoder import (
    Plain,
    array,
    deep_tuple,
    fields,
    frame,
    mapping,
    nested,
    packed,
    raw,
)
from spec.tools.vectors.vector import Group, invalid


def bad_name(id: str, name: bytes, comment: str) -> Any:
    wire = frame(2, name, fields(id=1))
    return invalid(id, wire, comment, "FRAME-3", stage="frame", error="BAD_NAME", connection="close")


def too_large(id: str, wire: bytes, comment: str, *rules: str, limit: int, **more: Any) -> Any:
    code = "FRAME_TOO_LARGE"
    return invalid(
        id, wire, comment, *rules, stage="frame", error=code, connection="close", limit=limit, **more
    )


def cut_off(id: str, length: int, comment: str) -> Any:
    wire = frame(17, "", PING)[:length]
    return invalid(id, wire, comment, "FRAME-8", stage="frame", error=(), connection="close")


def unknown(type: int, comment: str) -> Any:
    wire = frame(type, "x", 1)
    code = "UNKNOWN_FRAME_TYPE"
    return invalid(f"BAD-TYPE-{type}", wire, comment, "FRAME-6", stage="frame", error=code)


FRAMES = Group(
    "invalid/frames.json",
    "Frames that cannot be read, or that have an unknown type",
    (
        bad_name("BAD-NAME-FF", b"\xff", "A byte that begins no character"),
        bad_name("BAD-NAME-CUT", "größe".encode()[:3], "A character that is cut off"),
        bad_name("BAD-NAME-OVERLONG", b"\xc0\x80", "An overlong form: two bytes instead of one"),
        bad_name("BAD-NAME-SURROGATE", b"\xed\xa0\x80", "Half of a pair of UTF-16"),
        bad_name("BAD-NAME-BEYOND", b"\xf4\x90\x80\x80", "Beyond the last character"),
        too_large(
            "BAD-SIZE-4GIB",
            b"\x01\x00\x01a\xff\xff\xff\xff",
            "Eight bytes announce four gigabytes; the receiver needs no more to refuse them",
            "FRAME-4",
            limit=16_777_216,
        ),
        too_large(
            "BAD-SIZE-LIMIT",
            b"\x01\x00\x01a" + (16_777_216 - 8 + 1).to_bytes(4),
            "One byte more than the limit, header and name included",
            "FRAME-4",
            limit=16_777_216,
        ),
        too_large("BAD-SIZE-18", frame(17, "", PING), "A whole frame that is too large", "FRAME-4", limit=17),
        too_large(
            "BAD-SIZE-NAME", b"\x01\xff\xff", "The name alone exceeds the limit", "FRAME-4", limit=65_541
        ),
        too_large(
            "BAD-SIZE-HELLO",
            b"\x04\x00\x02n1\x00\x00\x10\x00",
            "A hello may have 4096 bytes, and this one has nine more",
            "HELLO-3",
            limit=4096,
            form="hello",
        ),
        cut_off("BAD-END-HEAD", 2, "The stream ends within the name length"),
        cut_off("BAD-END-LENGTH", 6, "It ends within the payload length"),
        cut_off("BAD-END-PAYLOAD", 17, "It ends one byte before the frame does"),
        unknown(0, "Type 0 does not exist"),
        unknown(10, "Reserved, and never sent"),
        unknown(11, "Reserved, and never sent"),
        unknown(63, "An unknown type, perhaps of a later version"),
        unknown(255, "The highest possible type"),
    ),
)


def no_msgpack(
    id: str,
    payload: bytes,
    comment: str,
    *rules: str,
    type: int = 17,
    error: tuple[str, ...] = ("BAD_PAYLOAD",),
) -> Any:
    wire = frame(type, "n1", raw(payload))
    return invalid(f"BAD-MSGPACK-{id}", wire, comment, *rules, stage="msgpack", error=error)


def pinging(**more: Plain) -> bytes:
    """A valid PING with additional, unknown fields."""
    return packed(fields(id=7, pong=False, **more))


MSGPACK = Group(
    "invalid/msgpack.json",
    "Payloads that are not one msgpack value, or for which a receiver must not allocate memory",
    (
        no_msgpack("EMPTY", b"", "No value at all", "FRAME-5"),
        no_msgpack("TRAILING", packed(PING) + b"\xc0", "A value followed by another one", "FRAME-5"),
        no_msgpack("TRAILING-VALUE", b"\x01\x02", "Two values for an actor", "FRAME-5", type=1),
        no_msgpack("C1", b"\xc1", "The one byte that msgpack never uses", "FRAME-5"),
        no_msgpack("C1-WITHIN", pinging(x=raw(b"\xc1")), "The same, in an unknown field", "FRAME-5"),
        no_msgpack("CUT-MAP", packed(PING)[:-1], "A map whose last value is missing", "PAYLOAD-6"),
        no_msgpack("CUT-STR", b"\xa5abc", "A str that is cut off", "PAYLOAD-6", type=1),
        no_msgpack("CUT-UINT", b"\xcf\x00\x00", "An integer that is cut off", "PAYLOAD-6", type=1),
        no_msgpack("ARRAY32", b"\xdd\xff\xff\xff\xff", "Four billion announced elements", "PAYLOAD-6", type=1),
        no_msgpack("MAP32", b"\xdf\xff\xff\xff\xff", "Four billion pairs", "PAYLOAD-6"),
        no_msgpack("BIN32", b"\xc6\xff\xff\xff\xff", "Four gigabytes", "PAYLOAD-6", type=1),
        no_msgpack("STR32", b"\xdb\xff\xff\xff\xff", "The same as a str", "PAYLOAD-6", type=1),
        no_msgpack("EXT32", b"\xc9\xff\xff\xff\xff\x01", "The same as an extension value", "PAYLOAD-6", type=1),
        no_msgpack(
            "ARRAY32-NESTED", b"\xdd\x00\x00\x10\x00" * 20, "Many in each nested array", "PAYLOAD-6", type=1
        ),
        no_msgpack("UTF8-KEY", b"\x81\xa1\xff\x01", "A key that is not UTF-8", "PAYLOAD-4"),
        *(
            no_msgpack(
                f"UTF8-{name}",
                payload,
                "A user's str that is not UTF-8. Either the frame or the value is wrong",
                "PAYLOAD-4",
                "VALUE-1",
                type=type,
                error=("BAD_PAYLOAD", "BAD_MESSAGE"),
            )
            for name, type, payload in (
                ("MESSAGE", 1, b"\xa2\xc3\x28"),
                ("ASK", 5, packed(fields(id=1, message=raw(b"\xa2\xc3\x28")))),
            )
        ),
        no_msgpack("DEEP-257", packed(nested(257)), "One level too deep", "PAYLOAD-6", type=1),
        no_msgpack("DEEP-10000", b"\x91" * 10_000 + b"\xc0", "Far too deep", "PAYLOAD-6", type=1),
        no_msgpack("DEEP-MAPS", b"\x81\x00" * 300 + b"\xc0", "Maps count as well", "PAYLOAD-6", type=1),
        no_msgpack(
            "DEEP-UNKNOWN", pinging(x=nested(256)), "256 levels in an unknown field are 257", "PAYLOAD-6"
        ),
        no_msgpack(
            "DEEP-UNKNOWN-BODY",
            pinging(x=deep_tuple(256)),
            "256 levels in the bodies of extension values in an unknown field are also too many",
            "PAYLOAD-6",
            "VALUE-13",
        ),
        *(
            no_msgpack(
                f"DEEP-ASK{name}",
                packed(fields(id=1, message=message)),
                comment,
                "PAYLOAD-6",
                "MSG-3",
                type=5,
                error=("BAD_PAYLOAD", "BAD_MESSAGE"),
            )
            for name, message, comment in (
                ("", nested(256), "An ask that is too deep, which may also get an ASK_RES"),
                ("-BODY", deep_tuple(256), "An ask that is too deep because of the bodies of extension values"),
            )
        ),
        no_msgpack(
            "ARRAY-KEY", b"\x81\x90\x01", "An array as a key, unreadable in many languages", "PAYLOAD-1"
        ),
        no_msgpack(
            "ARRAY-KEY-WITHIN",
            pinging(x=[mapping(([], None))]),
            "The same deep in an unknown field",
            "PAYLOAD-1",
        ),
        no_msgpack(
            "ARRAY-KEY-ASK",
            packed(fields(id=1, message=None, x=mapping((mapping(), None)))),
            "An array as a key in an unknown field of an ask whose message is valid",
            "PAYLOAD-1",
            type=5,
        ),
    ),
)


def first(id: str, wire: bytes, comment: str, rule: str, stage: str, error: str = "BAD_PAYLOAD") -> Any:
    return invalid(
        f"BAD-FIRST-{id}", wire, comment, rule, stage=stage, error=error, connection="close", form="hello"
    )


def changed_hello(**changes: Plain) -> bytes:
    return frame(4, "n1", fields(**hello_fields(**changes)))


FIRST = Group(
    "invalid/first.json",
    "What a connection must not begin with; each of these closes it",
    (
        first("PING", frame(17, "", PING), "A PING instead of a hello", "HELLO-1", "schema", "HELLO_EXPECTED"),
        first("UNKNOWN-TYPE", frame(99, "", None), "An unknown type", "HELLO-1", "schema", "HELLO_EXPECTED"),
        first("HEARTBEAT", frame(9, "", None), "The legacy type", "HELLO-1", "schema", "HELLO_EXPECTED"),
        invalid(
            "BAD-FIRST-ERROR",
            frame(16, "", fields(code="X", rule="X-1", text="x")),
            "An ERROR before the hello is logged, and not answered",
            "HELLO-1",
            "ERROR-1",
            stage="schema",
            error=(),
            connection="close",
            form="hello",
        ),
        first("HTTP", b"GET / HTTP/1.1\r\n\r\n", "An HTTP request", "HELLO-3", "frame", "FRAME_TOO_LARGE")
        | {"limit": 4096},
        first(
            "VERSION", changed_hello(version=1), "The version before", "HELLO-4", "semantic", "VERSION_MISMATCH"
        ),
        first(
            "VERSION-ALONE",
            frame(4, "n1", fields(version=3)),
            "A later version, with other fields",
            "HELLO-4",
            "semantic",
            "VERSION_MISMATCH",
        ),
        first("VERSION-BOOL", changed_hello(version=True), "true is not 1", "PAYLOAD-3", "schema"),
        first("PEERS", frame(4, "n1", fields(peers=[])), "Peers before a hello", "HELLO-5", "schema"),
        first("NO-MAP", frame(4, "n1", []), "No map", "HELLO-5", "schema"),
        first("NO-MSGPACK", frame(4, "n1", raw(b"\xc1")), "No msgpack", "HELLO-5", "msgpack"),
        first("NO-STORE", changed_hello(store_id=None), "A field is missing", "HELLO-5", "schema"),
        *(
            first(
                f"ADDRESS-{why}",
                changed_hello(address=address),
                f"An invalid address ({why.lower()})",
                "HELLO-5",
                "semantic",
            )
            for why, address in (
                ("EMPTY", ""),
                ("HOST", ":8001"),
                ("PORT", "10.0.0.1"),
                ("ZERO", "10.0.0.1:0"),
                ("LARGE", "10.0.0.1:65536"),
                ("BRACKETS", "::1:8001"),
                ("SPACE", "10.0.0.1 :8001"),
                ("WITHIN", "10.0.0[1:8001"),
                ("DIGITS", "10.0.0.1:008001"),
                ("LONG", "x" * 254 + ":8001"),
                ("UMLAUTS", "ö" * 127 + ":8001"),
            )
        ),
        first("SIZE-ZERO", changed_hello(expected_size=0), "An expected_size of 0", "HELLO-5", "semantic"),
        *(
            first(
                f"BOOTS-{why}",
                changed_hello(revision=7, boots=[row]),
                f"An invalid boot ({why.lower().replace('-', ' ')})",
                rule,
                "schema",
            )
            for why, row, rule in (
                ("PAIR", array(BOOT), "PAYLOAD-2"),
                ("LONGER", array(BOOT, 7, 7), "PAYLOAD-2"),
                ("ID-SHORT", array(b"b" * 15, 7), "PAYLOAD-4"),
                ("ID-STR", array("b" * 16, 7), "PAYLOAD-4"),
                ("REVISION-STR", array(BOOT, "7"), "PAYLOAD-3"),
                ("REVISION-NEGATIVE", array(BOOT, -1), "PAYLOAD-3"),
                ("REVISION-NIL", array(BOOT, None), "PAYLOAD-2"),
            )
        ),
        *(
            first(
                f"NODE-ID-{why}",
                frame(4, name, fields(**hello_fields())),
                f"An invalid node id ({why.lower()})",
                "HELLO-5",
                "semantic",
            )
            for why, name in (
                ("EMPTY", ""),
                ("LONG", "n" * 65),
                ("SLASH", "../../n1"),
                ("SPACE", "n 1"),
                ("ZERO", "n1\0"),
                ("NEWLINE", "n1\n"),
                ("UMLAUT", "nö1"),
            )
        ),
    ),
)
