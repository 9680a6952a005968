"""Tests of which classes a client may send, given the types that the application declares (spec CLIENT-7).

They also check that a decoding error does not reveal the contents of objects that the server constructed.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, IntEnum
from typing import Any, NamedTuple, TypedDict

import pytest
import typing_extensions
from pydantic import BaseModel, PositiveInt

from casty import Job, Request, SerializationError, UnknownTypeError
from casty.serialization.packing import extension, pack, record_of_packed
from casty.serialization.registry import TypeRegistry
from casty.serialization.type_hints import classes_in
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.serialization.views import ClientTypes

SECRET = "hunter2"


@dataclass(frozen=True)
class Credentials:
    password: str = field(default_factory=lambda: SECRET)


class Pair(NamedTuple):
    left: int = 0


class Level(IntEnum):
    LOW = 1


class Model(BaseModel):
    count: PositiveInt = 1


@dataclass(frozen=True)
class Login(Request["Credentials"]):
    pass


@dataclass(frozen=True)
class Count(Job[list[Pair]]):
    pass


class Options(TypedDict):
    level: Level


class Shape:
    pass


@dataclass(frozen=True)
class Polygon(Shape):
    corners: list[Pair]


def decode_from_client(declaration: object, value: object) -> object:
    types = TypeRegistry()
    types.trust(Credentials)
    types.admit(declaration)
    return ValueCodec(ClientTypes(types)).decode(ValueCodec(TypeRegistry()).encode(value))


@pytest.mark.parametrize(
    ("declaration", "value"),
    [
        (Login, Credentials()),
        (Count, Pair()),
        (Options, Level.LOW),
        (dict[str, Model | None], Model()),
        (Shape, Polygon([Pair()])),
    ],
)
def test_a_declaration_covers_replies_results_fields_and_subclasses(declaration: object, value: object) -> None:
    """CLIENT-7: Declaring a type also lets clients send its subclasses, and the types of its fields, reply or
    job result.
    """
    assert decode_from_client(declaration, value) == value


@pytest.mark.parametrize("value", [Credentials(), Pair(), Level.LOW, Model(), Login(), Count()], ids=repr)
def test_general_base_classes_declare_nothing(value: object) -> None:
    """CLIENT-7: Declaring a general type such as `object` or `BaseModel` does not let clients send its
    subclasses.
    """
    general = [Any, object, dict, tuple, int, Sequence, Enum, BaseModel, Request[Any], Job[Any]]
    with pytest.raises(UnknownTypeError, match="not accepted from clients"):
        decode_from_client(general, value)


@dataclass(frozen=True)
class Checked:
    level: Any

    def __post_init__(self) -> None:
        Level(self.level)


@dataclass(frozen=True)
class Talkative:
    password: str = SECRET

    def __post_init__(self) -> None:
        raise ValueError(f"invalid: {self}")


@dataclass(frozen=True)
class Migrating:
    level: int

    @staticmethod
    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        return {"level": Level(stored["old"])}


class Keyed(BaseModel):
    counts: dict[str, int]


class Custom:
    def __init__(self, level: Any) -> None:
        self.level = Level(level)


def record(cls: type, **fields: bytes) -> bytes:
    return record_of_packed(f"{__name__}:{cls.__name__}", fields)


CREDENTIALS = record(Credentials, **{"password?": pack(pack(SECRET))})
"""An encoded record that decodes in every mode to an object whose repr shows the secret."""

LEAKS = {
    "enum": pack(extension(6, b"\x92" + pack(f"{__name__}:Level") + CREDENTIALS)),
    "enum of a list": pack(extension(6, b"\x92" + pack(f"{__name__}:Level") + b"\x91" + CREDENTIALS)),
    "constructor": record(Checked, level=CREDENTIALS),
    "constructor that quotes self": record(Talkative),
    "pydantic value": record(Model, count=CREDENTIALS),
    "pydantic key": record(Keyed, counts=b"\x81" + CREDENTIALS + pack(1)),
    "decode function": record(Custom, value=CREDENTIALS),
    "migrate": record(Migrating, old=CREDENTIALS),
}


@pytest.mark.parametrize("name", LEAKS)
def test_a_decoding_error_shows_no_constructed_object(name: str) -> None:
    """CLIENT-7: When a constructor, validator or migration fails during decoding, the error does not quote
    decoded objects, whose repr may contain a secret.
    """
    types = TypeRegistry(trusted_modules=[__name__])
    types.register(Custom, encode=str, decode=Custom)
    mode = CodecMode.STATE if name == "migrate" else CodecMode.MESSAGE
    with pytest.raises(SerializationError, match=r"could not be created|raised ValueError") as raised:
        ValueCodec(types, mode).decode(LEAKS[name])
    assert SECRET not in str(raised.value)


def test_a_decoding_error_explains_a_problem_with_plain_data() -> None:
    codec = ValueCodec(TypeRegistry(trusted_modules=[__name__]))
    with pytest.raises(SerializationError, match="ValidationError: count: Input should be greater than 0"):
        codec.decode(record(Model, count=pack(-5)))
    with pytest.raises(SerializationError, match="ValueError: 7 is not a valid Level"):
        codec.decode(record(Checked, level=pack(7)))


@dataclass
class Block:
    text: str


class Turn(typing_extensions.TypedDict):
    content: list[Block]


Blocks = typing_extensions.TypeAliasType("Blocks", list[Block])  # noqa: UP040  # the backport is the subject
Quoted = typing_extensions.TypeAliasType("Quoted", "Block | list[Quoted]")  # noqa: UP040


@pytest.mark.parametrize("hint", [Turn, Blocks, Quoted])
def test_classes_inside_the_hints_of_typing_extensions_are_declared(hint: object) -> None:
    assert classes_in([hint]) == {Block}
