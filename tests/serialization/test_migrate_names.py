"""In a command, an old version cannot skip a new field that `migrate` may set, however it names that field.

Otherwise the old member's snapshot would lack the field, and its upgrade would give it another value there than
the other members have read in the log.
"""

import pytest

from casty import SerializationError
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec

MODULE = """
import dataclasses, enum, functools, re, types
from datetime import date
from decimal import Decimal
from re import sub
lazy from shop_migrations import fill_lazily

NAME = "b"
OLD_VALUES = {"b": 7}
PROXY = types.MappingProxyType(OLD_VALUES)

class Name(enum.Enum):
    B = "b"

def fill(stored):
    stored.setdefault(NAME, 7)

def fill_by_default(stored, name="b"):
    stored.setdefault(name, 7)

def filler(name):
    return lambda stored: stored.setdefault(name, 7)

fill_by_closure = filler("b")
fill_partially = functools.partial(lambda name, stored: stored.setdefault(name, 7), "b")
helpers = types.ModuleType("shop.helpers")
helpers.fill_in = fill

@dataclasses.dataclass(frozen=True)
class Put:
    a: str
    NEW_FIELD

    OLD = {"b": 7}

    @classmethod
    def migrate(cls, stored):
        STATEMENT
        return stored
"""

SETS_THE_FIELD = [
    "stored.setdefault('b', 7)",
    "stored.setdefault(NAME, 7)",
    "stored.setdefault(Name.B.value, 7)",
    "stored = OLD_VALUES | stored",
    "stored = cls.OLD | stored",
    "stored = Put.OLD | stored",
    "fill(stored)",
    "fill_by_default(stored)",
    "fill_by_closure(stored)",
    "fill_partially(stored)",
    "helpers.fill_in(stored)",
    "fill_lazily(stored)",
    "from shop_migrations import fill; fill(stored)",
    "from .types import fill; fill(stored)",
    "super().migrate(stored)",
    "stored = dict(PROXY) | stored",
    "stored = {name: 7 for name in cls.OLD} | stored",
    "any(fill(each) for each in [stored])",
    "stored.setdefault(f'{chr(98)}', 7)",
    "for prefix in ('', 'x'): stored[prefix + chr(98)] = 7",
    "stored['%c' % 98] = 7",
    "for letter in 'rgb': stored.setdefault(letter, 7)",
    "stored['{:c}'.format(98)] = 7",
    "stored['B'.lower()] = 7",
    "for name in ('old_b', 'old_c'): stored[name[4:]] = 7",
    "for name in ('old_b', 'old_c'): stored[name[len('old_'):]] = 7",
    "stored[re.sub('old_', '', 'old_b')] = 7",
    "stored[sub('old_', '', 'old_b')] = 7",
]
LEAVES_THE_FIELD = [
    "stored.pop('c', None)",
    "stored['a'] = str(Decimal(stored['a']))",
    "stored.setdefault('a', str(date(2020, 1, 1)))",
    "if 'c' in stored: stored['a'] = stored.pop('c') * 100",
    "stored = {name: value for name, value in stored.items() if name != 'c'}",
]


def version(new_field: str, statement: str) -> tuple[type, ValueCodec]:
    names = {"__name__": __name__}
    exec(MODULE.replace("NEW_FIELD", new_field).replace("STATEMENT", statement), names)
    types = TypeRegistry()
    types.register(names["Put"])
    return names["Put"], ValueCodec(types, CodecMode.COMMAND)


def read_in_old_version(statement: str) -> object:
    put, codec = version("b: int = 0", statement)
    _, old_codec = version("", "pass")
    return old_codec.decode(codec.encode(put("x")))


@pytest.mark.parametrize("statement", SETS_THE_FIELD)
def test_an_old_version_refuses_a_field_that_migrate_sets(statement: str) -> None:
    with pytest.raises(SerializationError, match="has no field 'b'"):
        read_in_old_version(statement)


@pytest.mark.parametrize("statement", LEAVES_THE_FIELD)
def test_an_old_version_skips_a_field_that_migrate_leaves_alone(statement: str) -> None:
    assert vars(read_in_old_version(statement)) == {"a": "x"}
