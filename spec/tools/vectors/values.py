"""Vectors for user values: each type, with its limits, as the payload of an ACTOR_MSG."""

from functools import reduce
from typing import Any

from spec.tools.vectors.messaging import dataclass
from spec.tools.vectors.msgpack_encoder import (
    Plain,
    array,
    as_bytes,
    extension,
    f32,
    fields,
    mapping,
    nested,
    sint,
    text,
)
from spec.tools.vectors.vector import Group, valid


def value(id: str, payload: Plain, comment: str, *rules: str, canonical: bool = True) -> Any:
    return valid(f"VALUE-{id}", 1, "echo", payload, comment, *(rules or ("VALUE-1",)), canonical=canonical)


def enum(name: str, member: Plain) -> Plain:
    return extension(6, [f"shop.orders:{name}", member])


def member(name: str, names: Plain) -> Plain:
    return extension(18, [f"shop.orders:{name}", names])


def big(value: int, length: int) -> Plain:
    return extension(13, value.to_bytes(length, signed=True))


PLAIN = Group(
    "valid/values-plain.json",
    "Values that msgpack has formats for",
    (
        value("NIL", None, "nil"),
        value("FALSE", False, "false, which is not 0"),
        value("TRUE", True, "true, which is not 1"),
        *(
            value(f"UINT-{number}", number, "The last or first integer of a format", "VALUE-1", "PAYLOAD-7")
            for number in (0, 127, 128, 255, 256, 65535, 65536, 2**32 - 1, 2**32, 2**63 - 1, 2**63, 2**64 - 1)
        ),
        *(
            value(f"INT-{-number}", number, f"{number}: the last or first of a format", "VALUE-1", "PAYLOAD-7")
            for number in (-1, -32, -33, -128, -129, -(2**15), -(2**15) - 1, -(2**31), -(2**31) - 1, -(2**63))
        ),
        value("INT-LONG", sint(-1, 8), "-1 in the longest format", "PAYLOAD-7", canonical=False),
        value("FLOAT", 1.5, "1.5"),
        value("FLOAT-WHOLE", 1.0, "1.0 is not 1"),
        value("FLOAT-SUBNORMAL", 5e-324, "The smallest float"),
        value("FLOAT-MINUS-ZERO", -0.0, "-0.0 keeps its sign"),
        value("FLOAT-INF", float("inf"), "Infinity"),
        value("FLOAT-MINUS-INF", float("-inf"), "Minus infinity"),
        value("FLOAT-NAN", float("nan"), "Not a number"),
        value("FLOAT-32", f32(1.5), "A float of 32 bits is one of 64", canonical=False),
        value("STR-EMPTY", "", "An empty str, which is not nil"),
        value("STR-ASTRAL", "𝄞 😀 ﷽ \x00", "Characters of every length, and a zero"),
        *(
            value(f"STR-{length}", "s" * length, "The last or first length of a format", "PAYLOAD-7")
            for length in (31, 32, 255, 256)
        ),
        value("STR-LONG", text("s", 4), "A short str in the longest format", "PAYLOAD-7", canonical=False),
        value("BIN-EMPTY", b"", "An empty bin, which is not an empty str"),
        value("BIN", b"\x00\xff\xc1", "Any bytes"),
        value("BIN-256", b"b" * 256, "The first length of bin 16", "PAYLOAD-7"),
        value("ARRAY-EMPTY", [], "An empty array"),
        value("ARRAY-15", list(range(15)), "The last length of fixarray", "PAYLOAD-7"),
        value("ARRAY-16", list(range(16)), "The first length of array 16", "PAYLOAD-7"),
        value("MAP-EMPTY", mapping(), "An empty map"),
        value("MAP-15", mapping(*((n, None) for n in range(15))), "The last length of fixmap", "PAYLOAD-7"),
        value("MAP-16", mapping(*((n, None) for n in range(16))), "The first length of map 16", "PAYLOAD-7"),
        value("MAP-KEYS", mapping((None, 1), (True, 2), (5, 3), ("", 4), (b"", 5)), "Keys of any kind"),
        value("MAP-TUPLE-KEY", mapping((extension(3, [1]), True)), "A tuple may be a key"),
        value(
            "MAP-OTHER-KEYS",
            mapping(
                (extension(5, [1]), 1),
                (enum("Color", 1), 2),
                (dataclass("Get"), 3),
                (extension(8, "2024-02-29"), 4),
                (extension(2, ["n1", "a"]), 5),
                (1.5, 6),
            ),
            "A frozenset, an enum, a dataclass that cannot change, a date, a ref, a float",
            canonical=False,
        ),
        value("MAP-NAN-KEY", mapping((float("nan"), None)), "NaN may be a key once", "VALUE-6"),
        value(
            "MAP-NEAR-KEYS",
            mapping((2, None), (2.5, None), (True, None), ("1", None), (b"1", None)),
            "Keys that are similar but not equal",
            "VALUE-6",
        ),
        value("NESTED-100", nested(100), "A hundred levels"),
        value("NESTED-256", as_bytes(nested(256)), "As deep as a payload may be", "VALUE-1", "PAYLOAD-6"),
    ),
)


def moment(code: int, local: str, fold: int = 0, zone: str | None = None) -> Plain:
    return extension(code, [local, fold, zone])


ITEM = dataclass("Item", name="tea", price=2.5)

EXTENSIONS = Group(
    "valid/values-extensions.json",
    "Extension values. shop.orders and its types are described in the README",
    (
        value("DATACLASS", dataclass("Add", amount=2), "A dataclass: its type and its fields"),
        value("DATACLASS-EMPTY", dataclass("Get"), "A dataclass without fields"),
        value("DATACLASS-NESTED", dataclass("Order", id=1, items=[ITEM, ITEM], note=""), "A nested dataclass"),
        value(
            "DATACLASS-OLDER", dataclass("Add"), "A missing field takes its default", "VALUE-3", canonical=False
        ),
        value(
            "DATACLASS-ORDER",
            dataclass("Item", price=2.5, name="tea"),
            "Fields in any order",
            "PAYLOAD-7",
            canonical=False,
        ),
        value("REF", extension(2, ["n1", "counter"]), "An actor on any node", "VALUE-5"),
        value("REF-NUMBER", extension(2, ["n1", "@17"]), "Without a name", "VALUE-5", "MSG-11"),
        value("TUPLE-EMPTY", extension(3, []), "An empty tuple, which is not an empty list"),
        value("TUPLE", extension(3, [1, [2], extension(3, [None])]), "Several kinds"),
        value(
            "TUPLE-DEEP",
            as_bytes(reduce(lambda inner, _: extension(3, [inner]), range(127), array(None, []))),
            "A tuple is two levels, its extension value and its array: 256 in all",
            "PAYLOAD-6",
        ),
        value("SET-EMPTY", extension(4, []), "An empty set, which is not an empty map"),
        value("SET", extension(4, ["a"]), "A set"),
        value("SET-ANY-ORDER", extension(4, [3, 1, 2]), "In another order", canonical=False),
        value("FROZENSET", extension(5, [extension(5, [])]), "A set in a set"),
        value("ENUM", enum("Color", 1), "An enum's member by its value", canonical=False),
        value("ENUM-STR", enum("Color", "blue"), "The value may be of any kind", canonical=False),
        value("ENUM-TUPLE", enum("Color", extension(3, [1, 2])), "An extension value", canonical=False),
        value("FLAGS", enum("Access", 3), "Flags combined", canonical=False),
        value("MEMBER", member("Color", "RED"), "A member by its name", "VALUE-10"),
        value("MEMBER-FLAGS", member("Access", ["READ", "WRITE"]), "Two flags", "VALUE-10"),
        value("MEMBER-NO-FLAGS", member("Access", []), "No flag is set", "VALUE-10"),
        value(
            "LOOSE",
            extension(1, ["shop.orders:Add", mapping(("amount", 2), ("$loose", ["amount"]))]),
            "Other messages ignore the mark of a stored field",
            "VALUE-12",
            canonical=False,
        ),
        value("DATETIME", moment(7, "2024-02-29T23:59:59.999999"), "A local time without a zone"),
        value("DATETIME-UTC", moment(7, "2024-02-29T12:00:00.000000+00:00"), "UTC"),
        value("DATETIME-OFFSET", moment(7, "0001-01-01T00:00:00.000000-05:30"), "A fixed offset"),
        value("DATETIME-SECONDS", moment(7, "1900-01-01T00:00:00.000000+00:17:30"), "Offsets may have seconds"),
        value(
            "DATETIME-ZONE", moment(7, "2024-07-01T12:00:00.000000", 0, "Europe/Berlin"), "A zone by its name"
        ),
        value("DATETIME-FOLD", moment(7, "2024-10-27T02:30:00.000000", 1, "Europe/Berlin"), "The second 02:30"),
        value("DATETIME-MICROS", moment(7, "1900-01-01T00:00:00.000000+00:00:00.000001"), "And microseconds"),
        value(
            "DATETIME-MINUS-MICROS", moment(7, "1900-01-01T00:00:00.000000-23:59:59.999999"), "Smallest offset"
        ),
        value("TIME-MICROS", moment(9, "00:00:00.000000-00:00:00.500000"), "An offset of minus half a second"),
        value("DATE", extension(8, "9999-12-31"), "A day"),
        value("TIME", moment(9, "00:00:00.000001"), "A time of day"),
        value("TIME-OFFSET", moment(9, "23:59:59.000000+14:00"), "A time of day with an offset"),
        value("TIMEDELTA", extension(10, [1, 2, 3]), "Days, seconds, microseconds"),
        value(
            "TIMEDELTA-NEGATIVE",
            extension(10, [-1, 86399, 999999]),
            "Minus a microsecond: only the days are negative",
        ),
        value("TIMEDELTA-LARGEST", extension(10, [999_999_999, 86399, 999999]), "The longest"),
        value("TIMEDELTA-SMALLEST", extension(10, [-999_999_999, 0, 0]), "The smallest", "VALUE-7"),
        *(
            value(f"DECIMAL-{id}", extension(11, digits), comment, "VALUE-7")
            for id, digits, comment in (
                ("MINUS-ZERO", "-0", "Zero has a sign"),
                ("ZERO-EXPONENT", "0E+3", "Zero may have an exponent"),
                ("SMALL", "0.000001", "Six places need no exponent"),
                ("SMALLER", "1E-7", "Seven places need an exponent"),
                ("DIGITS", "1.23E+5", "One digit before the point"),
                ("LARGEST", "1E+999999999999999999", "18 digits of exponent"),
                ("NAN-DIGITS", "-NaN12", "Not a number, with a sign and digits"),
            )
        ),
        value("DECIMAL", extension(11, "-12.50"), "Digits count: not -12.5"),
        value("DECIMAL-EXPONENT", extension(11, "1E+3"), "A decimal with an exponent"),
        value("DECIMAL-NAN", extension(11, "NaN"), "Not a number"),
        value("DECIMAL-INF", extension(11, "-Infinity"), "Minus infinity"),
        value(
            "UUID",
            extension(12, bytes.fromhex("00112233445566778899aabbccddeeff")),
            "16 raw bytes in a fixext 16",
        ),
        value("BIGINT", big(2**64, 9), "The first integer that msgpack cannot hold"),
        value("BIGINT-NEGATIVE", big(-(2**63) - 1, 9), "The first negative integer that msgpack cannot hold"),
        value("BIGINT-SHORTEST", big(-(2**71), 9), "Two's complement in the fewest bytes"),
        value("BIGINT-FIXEXT", big(2**120, 16), "16 bytes in a fixext 16"),
        value("BIGINT-LARGE", big(-(2**2047), 256), "256 bytes in an ext 16"),
        value("COMPLEX", extension(14, [1.5, -0.0]), "Two floats"),
        value("DEQUE", extension(15, [[1, 2], None]), "A queue without a limit"),
        value("DEQUE-FULL", extension(15, [[1], 1]), "As many items as its limit"),
        value("DEFAULTDICT", extension(16, ["list", fields(a=[1])]), "A map of lists"),
        value("DEFAULTDICT-NIL", extension(16, [None, fields()]), "Without a factory"),
        value("COUNTER", extension(17, fields(a=2, b=0)), "A count of 0 is kept"),
        value("EXT-LONG", extension(8, "2024-02-29", width=4), "A long format", "PAYLOAD-7", canonical=False),
        value(
            "EXT-IN-ALL",
            fields(a=extension(4, [dataclass("Get")]), b=dataclass("Add", amount=extension(3, []))),
            "Extension values within each other; fields are not checked against their hints",
        ),
    ),
)
