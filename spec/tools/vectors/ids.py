"""Vectors of fingerprints, and of the ids of timers, sent messages and jobs (JOB-2)."""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, NamedTuple
from uuid import UUID

from spec.tools.vectors.msgpack_encoder import (
    NIL,
    TRUE,
    Value,
    array,
    binary,
    extension,
    f32,
    f64,
    fields,
    sint,
    text,
    uint,
)

DATACLASS, TUPLE, SET, ENUM, UUID_CODE, MEMBER = 1, 3, 4, 6, 12, 18


def record(name: str, /, **values: Value) -> Value:
    return extension(DATACLASS, array(text(name), fields(**values)))


def hashed(*parts: Value) -> bytes:
    """H."""
    return blake2b(array(*parts).wire, digest_size=16).digest()


def of_array(*fingerprints: bytes) -> bytes:
    return hashed(text("array"), array(*map(binary, fingerprints)))


def of_map(**fingerprints: bytes) -> bytes:
    pairs = sorted(hashed(text(key)) + value for key, value in fingerprints.items())
    return hashed(text("map"), array(*map(binary, pairs)))


def of_extension(code: int, body: bytes) -> bytes:
    """`body` is the fingerprint of the body, unless that is raw."""
    return hashed(binary(hashed(uint(code), binary(body))))


def same(fingerprint: bytes, *values: Value) -> list[dict[str, Any]]:
    return [{"value": each.json, "data": each.wire.hex(), "fingerprint": fingerprint.hex()} for each in values]


def as_text(id: bytes) -> str:
    number = int.from_bytes(id) & ~(0xF << 76 | 0x3 << 62)
    return str(UUID(int=number | 0x8 << 76 | 0x2 << 62))


class Id(NamedTuple):
    """An id, and the arguments of H that give it."""

    about: str
    parts: tuple[Value, ...]

    @property
    def value(self) -> bytes:
        return hashed(*self.parts)

    def makes(self, about: str, address: str, *kind: str, number: int = 0) -> Id:
        """An id that a transaction with this cause makes."""
        return Id(about, (binary(self.value), text(address), array(*map(text, kind)), uint(number)))

    def row(self) -> dict[str, Any]:
        parts = array(*self.parts)
        ids = {"id": self.value.hex(), "text": as_text(self.value)}
        return {"about": self.about, "parts": parts.json, "data": parts.wire.hex(), **ids}


ONE, TWO = hashed(uint(1)), hashed(uint(2))
PAY = of_extension(DATACLASS, of_array(hashed(text("Pay")), of_map(cents=ONE)))
FINGERPRINTS = (
    *same(hashed(NIL), NIL),
    *same(hashed(TRUE), TRUE),
    *same(ONE, uint(1), sint(1, 8)),
    *same(hashed(f64(1.0)), f64(1.0), f32(1.0)),
    *same(hashed(text("a")), text("a"), text("a", 2)),
    *same(hashed(binary(b"a")), binary(b"a")),
    *same(of_array(ONE, TWO), array(uint(1), uint(2))),
    *same(of_map(a=ONE, b=TWO), fields(a=uint(1), b=uint(2)), fields(b=uint(2), a=uint(1))),
    *same(of_extension(TUPLE, of_array(ONE, TWO)), extension(TUPLE, array(uint(1), uint(2)))),
    *same(
        of_extension(SET, of_array(*sorted((ONE, TWO)))),
        extension(SET, array(uint(1), uint(2))),
        extension(SET, array(uint(2), uint(1))),
    ),
    *same(of_extension(UUID_CODE, bytes(16)), extension(UUID_CODE, bytes(16))),
    *same(
        of_extension(ENUM, of_array(hashed(text("Color")), ONE)),
        extension(ENUM, array(text("shop:Color"), uint(1))),
        extension(ENUM, array(text("paint:Color"), uint(1))),
    ),
    *same(
        of_extension(MEMBER, of_array(hashed(text("Color")), hashed(text("RED")))),
        extension(MEMBER, array(text("shop:Color"), text("RED"))),
        extension(MEMBER, array(text("paint:Color"), text("RED"))),
    ),
    *same(
        PAY,
        record("shop:Pay", cents=uint(1)),
        record("shop.payments:Pay", cents=uint(1), **{"note?": binary(text("").wire)}),
        record("shop:Pay", cents=uint(1), **{"note?": binary(text("").wire), "$unset": array(text("note"))}),
    ),
)

ORDER = "order/7"
CHECKOUT = Id("the cause", (text("key"), text(ORDER), text("k1"), binary(hashed(text("checkout")))))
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
    Id("the cause of the first timer at the time 9000, if it repeated", (binary(TIMER.value), uint(9000))),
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
