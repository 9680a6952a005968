"""A malformed table is refused, and no table hides a class or a cost from the checks of a client's value."""

import msgpack
import pytest

from casty import SerializationError
from casty.base import _protocol as p
from casty.serialization.decoding_cost import decoding_cost
from casty.serialization.expansion import expand, plain_form
from tests.serialization.fuzz import Target
from tests.serialization.samples import extension, table

ONE = ["values", [1]]
NONE = ["values", []]
UNKNOWN = msgpack.packb(extension(p.EXT_DATACLASS, ["Unknown", {}]))


def in_list(column, count=1, padding=100):
    return table(["list", [count], column], padding)


def boxes(levels):
    return ["dataclass", "Box", [["value", boxes(levels - 1)]]] if levels else ONE


def optional(default, flags):
    return in_list(["dataclass", "Options", [["value", NONE, default, flags]]], padding=1000)


MALFORMED = {
    "no padding": extension(p.EXT_TABLE, [["list", [1], ONE]]),
    "no container": table(ONE),
    "unknown kind": in_list(["set", [1], ONE]),
    "too few rows": in_list(ONE, 2),
    "too many rows": in_list(ONE, 0),
    "negative size": in_list(["list", [2, -1], ONE], 2),
    "size that is a bool": table(["list", [True], ONE]),
    "no rows, but a kind": in_list(["date", []], 0),
    "endless records": in_list(["dataclass", "Empty", []], 2**62),
    "short padding": in_list(["dataclass", "Empty", []], 10, padding=9),
    "unpaid long name": in_list(["rows", ["n" * 64], [ONE]], padding=1),
    "rows without names": in_list(["rows", [], []]),
    "repeated name": in_list(["rows", ["a", "a"], [ONE, ONE]]),
    "names in a tuple": in_list(["rows", extension(p.EXT_TUPLE, ["a"]), [ONE]]),
    "fields in a tuple": in_list(["dataclass", "Empty", extension(p.EXT_TUPLE, [])]),
    "fields in a map": in_list(["dataclass", "Empty", {}]),
    "marked name": in_list(["dataclass", "Options", [["value?", ["values", [b"\x01"]]]]]),
    "five nested records": in_list(boxes(5)),
    "empty default": optional(b"", [True]),
    "long default": optional(msgpack.packb(bytes(p.OPTIONAL_BYTES_MAX)), [True]),
    "flag that is a number": optional(b"\xc0", [1]),
    "member by value": in_list(["member", "Color", [1]]),
    "uuid as text": in_list(["uuid", ["0" * 16]]),
    "union of one": in_list(["union", [0], [ONE]]),
    "unused column": in_list(["union", [0], [ONE, NONE]]),
    "tag without a column": in_list(["union", [0, 1, 2], [ONE, ONE]], 3),
    "negative tag": in_list(["union", [0, -1], [ONE, ONE]], 2),
}


@pytest.fixture(scope="module")
def target():
    return Target()


@pytest.mark.parametrize("case", MALFORMED)
def test_every_reader_refuses_a_malformed_table(target, case):
    for read in (*target.decoders, target.filter.check, expand, plain_form):
        with pytest.raises(SerializationError):
            read(msgpack.packb(MALFORMED[case]))
        for valid in (in_list(boxes(4)), optional(b"\xc0", [True])):
            read(msgpack.packb(valid))


@pytest.mark.parametrize(
    "value",
    [
        table(["map", [2], ["values", [1, 1.0]], ["values", [1, 2]]]),
        table(["map", [1], ["list", [1], ONE], ONE]),
        in_list(["date", ["20260101"]]),
        in_list(["member", "Box", ["RED"]]),
        in_list(["dataclass", "Color", []]),
    ],
)
def test_rows_are_checked_like_single_values(target, value):
    for decode in target.decoders:
        with pytest.raises(SerializationError):
            decode(msgpack.packb(value))


@pytest.mark.parametrize(
    "value",
    [
        in_list(["dataclass", "Unknown", []]),
        in_list(["member", "Unknown", ["A"]]),
        optional(UNKNOWN, [True]),
        *(
            extension(p.EXT_DATACLASS, ["Options", fields])
            for fields in (
                table(["map", [1], ["values", ["value?"]], ["values", [UNKNOWN]]]),
                extension(p.EXT_SHARED, [0, {"value?": UNKNOWN}]),
                {extension(p.EXT_SHARED, [0, "value?"]): UNKNOWN},
                {"value?": extension(p.EXT_SHARED, [0, UNKNOWN])},
            )
        ),
    ],
)
def test_no_form_hides_a_class_from_the_type_filter(target, value):
    """[CLIENT-7] The decoder would look the class up, so the filter must refuse the value."""
    for read in (target.state.decode, target.filter.check):
        with pytest.raises(SerializationError, match="Unknown" if read == target.state.decode else None):
            read(msgpack.packb(value))


def test_padding_is_charged_wherever_it_comes_from():
    """[CLIENT-6] The body of a table may itself be a table, and its padding a shared object."""
    count = 10_000
    column = ["list", [count], ["dataclass", "Empty", []]]
    for body in (
        [bytes(count), column],
        in_list(["values", [bytes(count), column]], 2, padding=0),
        [extension(p.EXT_SHARED, [0, bytes(count)]), column],
    ):
        assert decoding_cost(msgpack.packb(extension(p.EXT_TABLE, body)), p.WEIGHT_MAX) > 64 * count


def test_optional_fields_are_charged_if_a_table_holds_them():
    """[CLIENT-6] A table decodes to a map, so it can stand for the fields of a record."""
    default = msgpack.packb([extension(p.EXT_TUPLE, [])] * 150)
    fields = table(["map", [1], ["values", ["value?"]], ["values", [default]]], padding=0)
    records = [extension(p.EXT_DATACLASS, ["Options", fields])] * 10
    assert decoding_cost(msgpack.packb(records), p.WEIGHT_MAX) > 64 * 150 * 10
