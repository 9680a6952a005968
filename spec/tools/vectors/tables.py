"""Vectors for nodes that announce `tables`: values by columns, and optional fields in messages."""

from functools import reduce
from typing import Any

from spec.tools.vectors.invalid_semantics import undecodable
from spec.tools.vectors.messaging import dataclass
from spec.tools.vectors.msgpack_encoder import Plain, extension, fields, frame, mapping, packed
from spec.tools.vectors.values import member
from spec.tools.vectors.vector import Group, invalid, valid


def table(padding: int, column: Plain) -> Plain:
    return extension(19, [bytes(padding), column])


def list_of(rows: int, padding: int, column: Plain) -> Plain:
    """A table that means one list, whose items are the rows of `column`."""
    return table(padding, ["list", [rows], column])


def values(*items: Plain) -> Plain:
    return ["values", items]


def records(name: str, *columns: Plain) -> Plain:
    return ["dataclass", f"shop.orders:{name}", columns]


def nested_records(depth: int) -> Plain:
    """A column of one Add, whose amount is an Add, and so on."""
    return reduce(lambda inner, _: records("Add", ["amount", inner]), range(depth), values(2))


def tuple_of(*items: Plain) -> Plain:
    return extension(3, items)


def means(id: str, payload: Plain, plain: Plain, comment: str, *rules: str) -> Any:
    """A message that means the same as `plain`, which has no table and no optional field."""
    rules = rules or ("VALUE-14",)
    return valid(f"VALUE-{id}", 1, "echo", payload, comment, *rules, canonical=False, plain=packed(plain).hex())


def bodies(kind: str, code: int, *items: Plain) -> Any:
    column = list_of(len(items), len(items), [kind, items])
    plain = [extension(code, item) for item in items]
    return means(f"TABLE-{kind.upper()}", column, plain, f"A column of the kind {kind} holds only the bodies")


def bad(id: str, value: Plain, comment: str, *rules: str) -> Any:
    return undecodable(f"TABLE-{id}", value, comment, *(rules or ("VALUE-14",)))


ITEMS = records("Item", ["name", values("tea", "jam")], ["price", values(2.5, 4.0)])
PLAIN_ITEMS = [dataclass("Item", name="tea", price=2.5), dataclass("Item", name="jam", price=4.0)]
ADDS = records("Add", ["amount", values(5), packed(1), [True, False, True]])
LONG_NAME = "n" * 64
HUGE = 2**32 - 1

VALID = Group(
    "valid/values-tables.json",
    "Tables and optional fields, which only a node that announces tables has to read",
    (
        means("TABLE-LIST", list_of(3, 0, values(1, "a", None)), [1, "a", None], "A list needs no padding"),
        means("TABLE-EMPTY", list_of(0, 0, values()), [], "A column without rows has the kind values"),
        means("TABLE-TUPLE", table(1, ["tuple", [2], values(1, 2)]), tuple_of(1, 2), "The value is a tuple"),
        means(
            "TABLE-MAP",
            table(2, ["map", [2], values("a", 7), ["tuple", [1, 0], values(True)]]),
            mapping(("a", tuple_of(True)), (7, tuple_of())),
            "The value is a map, with a column of keys and one of values",
        ),
        means(
            "TABLE-TUPLE-KEYS",
            table(2, ["map", [2], ["tuple", [1, 1], values(1, 2)], values("a", "b")]),
            mapping((tuple_of(1), "a"), (tuple_of(2), "b")),
            "Keys may come from any column whose rows can be keys",
        ),
        means(
            "TABLE-LISTS",
            list_of(3, 0, ["list", [2, 0, 1], values(1, 2, 3)]),
            [[1, 2], [], [3]],
            "The sizes divide one column among three lists",
        ),
        means(
            "TABLE-MAPS",
            list_of(2, 0, ["map", [1, 2], values("a", "a", "b"), values(1, 2, 3)]),
            [fields(a=1), fields(a=2, b=3)],
            "A key may occur once in each map",
        ),
        means(
            "TABLE-ROWS",
            list_of(2, 2, ["rows", ["id", "tag"], [values(1, 2), values("a", None)]]),
            [fields(id=1, tag="a"), fields(id=2, tag=None)],
            "Maps with the same keys",
        ),
        means(
            "TABLE-LONG-NAME",
            list_of(2, 4, ["rows", [LONG_NAME], [values(1, 2)]]),
            [mapping((LONG_NAME, 1)), mapping((LONG_NAME, 2))],
            "Names of 64 characters need a second byte of padding for each row",
        ),
        means(
            "TABLE-WIDE-NAME",
            list_of(1, 1, ["rows", ["é" * 63], [values(1)]]),
            [mapping(("é" * 63, 1))],
            "Padding depends on the characters of a name, and not on its bytes",
        ),
        means("TABLE-DATACLASS", list_of(2, 2, ITEMS), PLAIN_ITEMS, "A list of two records"),
        means("TABLE-NO-FIELDS", list_of(3, 3, records("Get")), [dataclass("Get")] * 3, "Only padding grows"),
        means(
            "TABLE-DEFAULTS",
            list_of(3, 5, ADDS),
            [dataclass("Add", amount=amount) for amount in (1, 5, 1)],
            "The first and the last record have the default",
        ),
        means(
            "TABLE-FOUR-DEEP",
            list_of(1, 4, nested_records(4)),
            [reduce(lambda inner, _: dataclass("Add", amount=inner), range(3), dataclass("Add", amount=2))],
            "As many nested dataclass columns as a table may have",
        ),
        means(
            "TABLE-MEMBER",
            list_of(2, 2, ["member", "shop.orders:Color", ["RED", "BLUE"]]),
            [member("Color", "RED"), member("Color", "BLUE")],
            "Members of one enum",
        ),
        bodies("datetime", 7, ["2024-02-29T12:00:00.000000+00:00", 0, None]),
        bodies("date", 8, "2024-02-29", "9999-12-31"),
        bodies("time", 9, ["00:00:00.000001", 0, None]),
        bodies("timedelta", 10, [1, 2, 3], [-1, 86399, 999999]),
        bodies("decimal", 11, "-12.50", "1E+3"),
        bodies("uuid", 12, bytes(range(16))),
        bodies("complex", 14, [1.5, -0.0]),
        means(
            "TABLE-UNION",
            list_of(3, 2, ["union", [1, 0, 1], [values(None), ["date", ["2024-02-29", "2025-01-01"]]]]),
            [extension(8, "2024-02-29"), None, extension(8, "2025-01-01")],
            "Each tag says which column has the next row",
        ),
        means(
            "TABLE-IN-TABLE",
            list_of(2, 0, values(table(1, ["tuple", [1], values(1)]), extension(4, ["a"]))),
            [tuple_of(1), extension(4, ["a"])],
            "A column of values may hold any extension value. An inner table has its own padding",
        ),
        means(
            "TABLE-IN-DATACLASS",
            dataclass("Order", id=1, items=list_of(2, 2, ITEMS), note="soon"),
            dataclass("Order", id=1, items=PLAIN_ITEMS, note="soon"),
            "A table may stand wherever its value may",
        ),
        means(
            "TABLE-MORE-PADDING",
            extension(19, [b"\xc1\xff any", ["tuple", [1], values(1)]]),
            tuple_of(1),
            "Padding may be longer than needed, and have any content",
        ),
        means(
            "OPTIONAL",
            extension(1, ["shop.orders:Add", mapping(("amount?", packed(1)))]),
            dataclass("Add", amount=1),
            "A field at its default is marked as optional",
            "VALUE-3",
            "VALUE-15",
        ),
        means(
            "OPTIONAL-UNKNOWN",
            extension(1, ["shop.orders:Add", mapping(("amount", 2), ("unit?", packed("l")))]),
            dataclass("Add", amount=2, unit="l"),
            "An unknown field is ignored if it is optional",
            "VALUE-3",
            "VALUE-15",
        ),
    ),
)

INVALID = Group(
    "invalid/tables.json",
    "Values that a node refuses if it announces tables",
    (
        undecodable("UNKNOWN-FIELD", dataclass("Add", amount=2, unit="l"), "It is not optional", "VALUE-3"),
        undecodable(
            "OPTIONAL-RENAMED",
            extension(1, ["shop.orders:Add", mapping(("quantity?", packed(12)))]),
            "The field may have been renamed, and have had another default",
            "VALUE-3",
        ),
        invalid(
            "BAD-VALUE-REPLY-RENAMED",
            frame(6, "", fields(id=1, value=dataclass("Add", quantity=12))),
            "Even a reply must not have both an unknown and a missing field",
            "VALUE-3",
            stage="semantic",
            error=(),
        ),
        bad("NO-PADDING", extension(19, [["list", [0], values()]]), "A column alone"),
        bad("PADDING-STR", extension(19, ["", ["list", [0], values()]]), "Padding is a bin"),
        bad("OUTERMOST", table(0, values([1])), "The outermost column is a list, tuple or map"),
        bad("TWO-ROWS", table(0, ["list", [1, 1], values(1, 2)]), "The outermost column has one row"),
        bad("KIND", list_of(1, 1, ["set", [1], values(1)]), "An unknown kind"),
        bad("KIND-ARRAY", list_of(1, 1, [["values"], [1]]), "A kind is a str"),
        bad("COLUMN-EMPTY", list_of(1, 1, []), "A column without a kind"),
        bad("COLUMN-LONG", list_of(1, 0, ["values", [1], None]), "A column with an item too many"),
        bad("VALUES-FEW", list_of(2, 0, values(1)), "Too few rows"),
        bad("VALUES-MANY", list_of(1, 0, values(1, 2)), "Too many rows"),
        bad("VALUES-STR", list_of(2, 0, ["values", "ab"]), "A str is not an array of its characters"),
        bad("NO-ROWS", list_of(0, 0, ["date", []]), "A column without rows has the kind values"),
        bad("SIZE-NEGATIVE", list_of(2, 0, ["list", [2, -1], values(1)]), "The sum of the sizes is right"),
        bad("SIZE-BOOL", table(0, ["list", [True], values(1)]), "true is not a size"),
        bad("SIZE-FLOAT", table(0, ["list", [1.0], values(1)]), "1.0 is not a size"),
        bad("SIZE-HUGE", list_of(HUGE, 0, values()), "Four billion rows are announced"),
        bad("RECORDS-HUGE", list_of(HUGE, 8, records("Get")), "Four billion records without their padding"),
        bad("PADDING-TUPLE", table(0, ["tuple", [1], values(1)]), "A tuple needs a byte of padding"),
        bad("PADDING-DATE", list_of(1, 0, ["date", ["2024-02-29"]]), "A body needs a byte of padding"),
        bad("PADDING-MEMBER", list_of(1, 0, ["member", "shop.orders:Color", ["RED"]]), "A byte too little"),
        bad("PADDING-NAME", list_of(2, 3, ["rows", [LONG_NAME], [values(1, 2)]]), "A byte too little"),
        bad("PADDING-DEFAULTS", list_of(3, 4, ADDS), "Each use of a default needs its length in padding"),
        bad(
            "PADDING-INNER",
            list_of(1, 9, values(table(0, ["tuple", [1], values(1)]))),
            "An inner table cannot use the padding of the outer one",
        ),
        bad("KEY-TWICE", table(0, ["map", [2], values(1, True), values(1, 2)]), "1 and true", "VALUE-6"),
        bad("KEY-LIST", table(0, ["map", [1], ["list", [0], values()], values(1)]), "A list", "VALUE-1"),
        bad("ROWS-NO-NAMES", list_of(1, 1, ["rows", [], []]), "At least one name is needed"),
        bad("ROWS-NAME-TWICE", list_of(1, 1, ["rows", ["a", "a"], [values(1), values(2)]]), "A name twice"),
        bad("ROWS-NAME-INT", list_of(1, 1, ["rows", [1], [values(1)]]), "A name is a str"),
        bad("ROWS-COLUMNS", list_of(1, 1, ["rows", ["a", "b"], [values(1)]]), "A name without a column"),
        bad("ROWS-RAGGED", list_of(2, 2, ["rows", ["a", "b"], [values(1, 2), values(1)]]), "A short column"),
        bad("FIELD-TWICE", list_of(1, 1, records("Add", *[["amount", values(2)]] * 2)), "A field twice"),
        bad("FIELD-MARKED", list_of(1, 1, records("Add", ["amount?", values(packed(1))])), "A name with ?"),
        bad("FIELD-THREE", list_of(1, 9, records("Add", ["amount", values(2), packed(1)])), "No flags"),
        bad("FLAGS-INT", list_of(1, 9, records("Add", ["amount", values(), packed(1), [1]])), "1 is no flag"),
        bad("FLAGS-FEW", list_of(2, 9, records("Add", ["amount", values(), packed(1), [True]])), "One of two"),
        bad("DEFAULT-INT", list_of(1, 9, records("Add", ["amount", values(), 1, [True]])), "It must be a bin"),
        bad("FIVE-DEEP", list_of(1, 5, nested_records(5)), "Five nested dataclass columns"),
        bad("MEMBER-FLAGS", list_of(1, 1, ["member", "shop.orders:Access", [["READ"]]]), "A name is a str"),
        bad("BODY", list_of(1, 1, ["date", ["2023-02-29"]]), "A day that never was"),
        bad("UUID-SHORT", list_of(1, 1, ["uuid", [bytes(15)]]), "A uuid has 16 bytes"),
        bad("UNION-ONE", list_of(1, 0, ["union", [0], [values(1)]]), "A union has at least two columns"),
        bad("UNION-UNUSED", list_of(1, 0, ["union", [0], [values(1), values()]]), "A column is not used"),
        bad("UNION-TAG", list_of(3, 0, ["union", [0, 1, 2], [values(1), values(2)]]), "A tag without a column"),
        bad("UNION-NEGATIVE", list_of(2, 0, ["union", [0, -1], [values(1), values(2)]]), "-1 is not the last"),
        bad("UNION-BOOL", list_of(2, 0, ["union", [False, True], [values(1), values(2)]]), "A tag is no bool"),
        undecodable(
            "TABLE-UNKNOWN-TYPE",
            list_of(1, 1, ["dataclass", "shop_canary:Canary", []]),
            "A table admits no type that a plain value would not",
            "VALUE-2",
            code="UNKNOWN_TYPE",
        ),
    ),
)
