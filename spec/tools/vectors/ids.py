"""Vectors for fingerprints, and for the ids of timers, sent messages and jobs (JOB-2)."""

from hashlib import blake2b
from typing import Any, NamedTuple
from uuid import UUID

from spec.tools.vectors.msgpack_encoder import Plain, encode, extension, f32, fields, packed, sint, text

DATACLASS, TUPLE, SET, ENUM, UUID_CODE, MEMBER = 1, 3, 4, 6, 12, 18


def record(name: str, /, **values: Plain) -> Plain:
    return extension(DATACLASS, [name, fields(**values)])


def hashed(*parts: Plain) -> bytes:
    """H."""
    return blake2b(packed(parts), digest_size=16).digest()


def of_array(*fingerprints: bytes) -> bytes:
    return hashed("array", fingerprints)


def of_map(**fingerprints: bytes) -> bytes:
    pairs = sorted(hashed(key) + value for key, value in fingerprints.items())
    return hashed("map", pairs)


def of_extension(code: int, body: bytes) -> bytes:
    """`body` is the fingerprint of the body, unless that is raw."""
    return hashed(hashed(code, body))


def same(fingerprint: bytes, *values: Plain) -> list[dict[str, Any]]:
    return [
        {"value": encode(each).json, "data": packed(each).hex(), "fingerprint": fingerprint.hex()}
        for each in values
    ]


def as_text(id: bytes) -> str:
    number = int.from_bytes(id) & ~(0xF << 76 | 0x3 << 62)
    return str(UUID(int=number | 0x8 << 76 | 0x2 << 62))


class Id(NamedTuple):
    """An id, and the arguments of H that give it."""

    about: str
    parts: tuple[Plain, ...]

    @property
    def value(self) -> bytes:
        return hashed(*self.parts)

    def makes(self, about: str, address: str, *kind: str, number: int = 0) -> Id:
        """An id that a transaction with this cause makes."""
        return Id(about, (self.value, address, kind, number))

    def row(self) -> dict[str, Any]:
        ids = {"id": self.value.hex(), "text": as_text(self.value)}
        return {"about": self.about, "parts": encode(self.parts).json, "data": packed(self.parts).hex(), **ids}


ONE, TWO = hashed(1), hashed(2)
PAY = of_extension(DATACLASS, of_array(hashed("Pay"), of_map(cents=ONE)))
FINGERPRINTS = (
    *same(hashed(None), None),
    *same(hashed(True), True),
    *same(ONE, 1, sint(1, 8)),
    *same(hashed(1.0), 1.0, f32(1.0)),
    *same(hashed("a"), "a", text("a", 2)),
    *same(hashed(b"a"), b"a"),
    *same(of_array(ONE, TWO), [1, 2]),
    *same(of_map(a=ONE, b=TWO), fields(a=1, b=2), fields(b=2, a=1)),
    *same(of_extension(TUPLE, of_array(ONE, TWO)), extension(TUPLE, [1, 2])),
    *same(of_extension(SET, of_array(*sorted((ONE, TWO)))), extension(SET, [1, 2]), extension(SET, [2, 1])),
    *same(of_extension(UUID_CODE, bytes(16)), extension(UUID_CODE, bytes(16))),
    *same(
        of_extension(ENUM, of_array(hashed("Color"), ONE)),
        extension(ENUM, ["shop:Color", 1]),
        extension(ENUM, ["paint:Color", 1]),
    ),
    *same(
        of_extension(MEMBER, of_array(hashed("Color"), hashed("RED"))),
        extension(MEMBER, ["shop:Color", "RED"]),
        extension(MEMBER, ["paint:Color", "RED"]),
    ),
    *same(
        PAY,
        record("shop:Pay", cents=1),
        record("shop.payments:Pay", cents=1, **{"note?": packed("")}),
        record("shop:Pay", cents=1, **dict[str, Plain]({"note?": packed(""), "$unset": ["note"]})),
    ),
)

ORDER = "order/7"
CHECKOUT = Id("the cause", ("key", ORDER, "k1", hashed("checkout")))
FIRST = CHECKOUT.makes("a job", ORDER, "job", "Charge")
SENT = CHECKOUT.makes("a message for order/8", ORDER, "send", "str", "order/8")
TIMER = CHECKOUT.makes("a timer", ORDER, "timer", "str")
MOMENT = CHECKOUT.makes("a timer for 1970-01-01T00:00:01Z", ORDER, "timer", "str", "1000")
CHAIN = (
    CHECKOUT,
    FIRST,
    CHECKOUT.makes("a second job", ORDER, "job", "Charge", number=1),
    FIRST.makes("a job that the outcome of the first one makes", ORDER, "job", "Charge"),
    SENT,
    SENT.makes("a job that this message makes", "order/8", "job", "Charge"),
    TIMER,
    TIMER.makes("a job that this timer makes", ORDER, "job", "Charge"),
    MOMENT,
    MOMENT.makes("a job that this timer makes", ORDER, "job", "Charge"),
    Id("the cause of the first timer at the time 9000, if it repeated", (TIMER.value, 9000)),
)
JOB_ID = FIRST.value
JOB_TEXT = as_text(JOB_ID)

IDS = (
    {
        "id": "IDS-FINGERPRINTS",
        "comment": "Formats, the order of maps and sets, modules, and fields with their defaults do not count",
        "rules": ["JOB-2"],
        "result": "valid",
        "fingerprints": list(FINGERPRINTS),
    },
    {
        "id": "IDS-CHAIN",
        "comment": "The ids that follow from the str checkout for order/7, with the idempotency key k1",
        "rules": ["JOB-2"],
        "result": "valid",
        "ids": [each.row() for each in CHAIN],
    },
)
