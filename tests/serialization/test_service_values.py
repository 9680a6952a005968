"""The values that Python services use arrive equal and with their type, in all modes, or are refused."""

import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from datetime import datetime, timedelta, timezone
from functools import cached_property
from pathlib import Path, PurePath
from typing import Annotated, Any, Literal, NamedTuple, TypedDict, cast
from uuid import UUID, uuid4

import msgpack
import pytest
from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    HttpUrl,
    PrivateAttr,
    RootModel,
    SecretStr,
    StringConstraints,
    TypeAdapter,
    create_model,
    field_validator,
)
from pydantic.dataclasses import dataclass as validated

from casty.base import _protocol as p
from casty.errors import SerializationError, UnknownTypeError
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.serialization.views import ActorTypes
from casty.wire.member_schema import Schema, first_unreadable

MODES = {"message": CodecMode.MESSAGE, "command": CodecMode.COMMAND, "stored": CodecMode.STATE}


@pytest.fixture(params=MODES)
def codec(request: pytest.FixtureRequest) -> ValueCodec:
    return ValueCodec(TypeRegistry(), MODES[request.param])


def assert_refused(model: object, text: str, path: str = "") -> None:
    """Check that a model is refused in a command, in a message, and in the reply of a non-member."""
    with pytest.raises(SerializationError, match=f"(?s){path}.*{text}"):
        ValueCodec(TypeRegistry(), CodecMode.COMMAND).encode(model)
    types = TypeRegistry()
    messages = ValueCodec(types)
    data = messages.encode(model)
    from_non_member = ValueCodec(types, is_limited=True)
    for decode in (messages.decode, from_non_member.decode_reply, messages.decode_limited):
        with pytest.raises(SerializationError, match=f"(?s){text}"):
            decode(data)


def test_another_tzinfo_arrives_as_its_offset(codec: ValueCodec) -> None:
    sent = TypeAdapter(datetime).validate_python("2026-03-01T12:00:00+05:30")
    expected = datetime(2026, 3, 1, 12, tzinfo=timezone(timedelta(hours=5, minutes=30)))
    assert repr(codec.decode(codec.encode({sent: sent.timetz()}))) == repr({expected: expected.timetz()})


class Point(NamedTuple):
    x: float
    y: float = 0


class Scaled(Point):
    def __new__(cls, x: float, y: float = 0) -> Scaled:
        return super().__new__(cls, float(x), y)


class Tag(BaseModel, frozen=True):
    label: str = Field(alias="Label")


class User(BaseModel):
    model_config = ConfigDict(extra="allow")
    password: str
    age: int = Field(default=0, ge=0)
    score: float = 0
    key: UUID = Field(default_factory=uuid4)
    places: list[Point] = []
    tags: frozenset[Tag] = frozenset()
    _visits: int = PrivateAttr(default=0)

    @field_validator("password")
    @classmethod
    def hashed(cls, password: str) -> str:
        return f"#{password}"

    def visited(self) -> User:
        self._visits += 1
        return self


class Page[T](BaseModel):
    items: list[T]


class Numbers(RootModel[list[int]]):
    pass


class Login(BaseModel):
    secret: SecretStr


@validated(frozen=True, slots=True)
class Price:
    cents: int = Field(gt=0, alias="Cents")
    unit: str = "EUR"

    @field_validator("cents")
    @classmethod
    def doubled(cls, cents: int) -> int:
        return 2 * cents


SENDABLE: list[object] = [
    Point(1),
    Scaled(1, 2),
    {Point(1, 2): Tag(Label="a")},
    User(password="a"),
    User.model_validate(
        {"password": "a", "age": 0, "places": [(1, 2)], "tags": [{"Label": "b"}], "more": (1,)}
    ),
    Page[User](items=[User(password="a")]),
    Numbers([1, 2]),
    TypeAdapter(Price).validate_python({"Cents": 5}),
    deque([1, (2,), deque[int]()], maxlen=3),
    defaultdict(list, {1: [2], (3,): []}),
    defaultdict(Counter, a=Counter("aab")),
    defaultdict(None, a=1),
    Counter({"a": 0, 2: -1}),
]
REFUSED: list[tuple[object, str]] = [
    (defaultdict[str, int](lambda: 1), "use a built-in type"),
    (deque([1, object()]), r"deque\[1\]: cannot send a value of type object"),
    (Counter([float("nan"), float("nan")]), "are equal"),
    ({Point(float("nan")), Point(float("nan"))}, "are equal"),
    (User(password="a").visited(), "private attributes"),
    (Tag.model_construct(), "no value for its field 'label'"),
    (
        Login(secret=SecretStr("a")),
        r"Login.secret: cannot send a value of type pydantic.types.SecretStr.*register_type",
    ),
]


@pytest.mark.parametrize("value", SENDABLE, ids=lambda value: type(value).__name__)
def test_a_value_arrives_equal_and_with_its_types(codec: ValueCodec, value: object) -> None:
    arrived = codec.decode(codec.encode(value))
    assert (arrived, type(arrived), repr(arrived)) == (value, type(value), repr(value))
    assert getattr(arrived, "model_fields_set", None) == getattr(value, "model_fields_set", None)


@pytest.mark.parametrize(("value", "text"), REFUSED, ids=[text for _, text in REFUSED])
def test_a_value_that_would_not_arrive_is_refused(codec: ValueCodec, value: object, text: str) -> None:
    with pytest.raises(SerializationError, match=text):
        codec.encode(value)


def codec_with(cls: type, mode: str) -> ValueCodec:
    registry = TypeRegistry(trusted_modules=[])
    registry.register(cls, "it")
    return ValueCodec(registry, MODES[mode])


@pytest.mark.parametrize(("field", "text"), [({"age": -1}, "greater than"), ({"age": "5"}, "the wrong type")])
def test_a_message_is_validated_and_a_committed_value_is_not(field: dict[str, Any], text: str) -> None:
    loose = make_dataclass("Loose", ["password", "key", ("age", int)])
    data = codec_with(loose, "message").encode(loose("a", uuid4(), **field))
    with pytest.raises(SerializationError, match=text):
        codec_with(User, "message").decode(data)
    # A command of Casty 1.x has the bytes of a message, because its types were not checked.
    assert vars(codec_with(User, "command").decode(data))["age"] == field["age"]
    data = codec_with(loose, "stored").encode(loose("a", uuid4(), **field))
    assert vars(codec_with(User, "stored").decode(data))["age"] == field["age"]


@pytest.mark.parametrize("mode", MODES)
def test_record_decodes_when_sender_and_receiver_define_it_with_different_libraries(mode: str) -> None:
    default = 3 if mode == "command" else Point(0).y  # Elsewhere, another default looks like a rename.
    model = create_model("Model", x=(float, ...), z=(int, default))
    kinds: list[Any] = [Point, model, make_dataclass("Plain", ["x"])]
    for sender in kinds:
        data = codec_with(sender, mode).encode(sender(x=1.5))
        for receiver in kinds:
            assert codec_with(receiver, mode).decode(data) == receiver(x=1.5)
            assert (
                mode != "command" or first_unreadable(data, Schema.of([], {"it": receiver}).types or {}) is None
            )


def test_a_stored_model_is_migrated_and_an_extra_value_becomes_a_field() -> None:
    class New(BaseModel, extra="allow"):
        secret: str
        city: str = ""

        @staticmethod
        def migrate(stored: dict[str, Any]) -> dict[str, Any]:
            del stored["key"]
            return {"secret": stored["password"], "$extra": stored["$extra"]}

    data = codec_with(User, "stored").encode(User.model_validate({"password": "a", "city": "Rio"}))
    assert codec_with(New, "stored").decode(data) == New(secret="#a", city="Rio")


def test_records_are_admitted_through_hints_only() -> None:
    page = Page[User](items=[User(password="a", places=[Point(1)], tags=frozenset({Tag(Label="b")}))])
    data = ValueCodec(TypeRegistry()).encode(page)
    registry = TypeRegistry(trusted_modules=[])
    with pytest.raises(UnknownTypeError):
        ValueCodec(registry).decode(data)
    registry.admit(Page[User])
    assert ValueCodec(registry).decode(data) == page


class Site(BaseModel):
    url: HttpUrl
    login: Login
    files: dict[Path, int]


@pytest.mark.parametrize("mode", MODES)
def test_class_registered_with_encode_and_decode_functions_round_trips(mode: str) -> None:
    registry = TypeRegistry()
    registry.register(Site)
    registry.register(HttpUrl, encode=str, decode=HttpUrl)
    registry.register(Path, "path", encode=str, decode=Path)
    registry.register(SecretStr, encode=SecretStr.get_secret_value, decode=SecretStr)
    registry.admit_commands(Site, Site)
    codec = ValueCodec(ActorTypes(registry), MODES[mode])
    site = Site(url=HttpUrl("https://a.example"), login=Login(secret=SecretStr("s")), files={Path("a"): 1})
    data = codec.encode(site)
    assert codec.decode(data) == site
    types = dict(Schema.of([], registry.common_types()).types or {})
    assert first_unreadable(data, types) is None
    assert first_unreadable(data, {name: shape for name, shape in types.items() if name != "path"}) is not None
    with pytest.raises(UnknownTypeError):
        registry.codec_named("pydantic.root_model:RootModel")


WRONG: list[tuple[Callable[[Any], object], Callable[[Any], object], str]] = [
    (sys.exit, PurePath, "the encode function of path raised SystemExit"),
    (str, sys.exit, "the decode function of path raised SystemExit"),
    (str, str, "the decode function of path returned a str"),
    (str, PurePath, "would arrive as a Pure"),
    (lambda path: f"{path}x", Path, "would change in transit"),
    (lambda path: path, Path, "nested deeper"),
]


@pytest.mark.parametrize(("encode", "decode", "text"), WRONG)
def test_faulty_encode_or_decode_function_fails_at_the_sender(encode: Any, decode: Any, text: str) -> None:
    registry = TypeRegistry()
    registry.register(PurePath, "path", encode=encode, decode=decode)
    with pytest.raises(SerializationError, match=text):
        ValueCodec(registry).encode(Path("a"))


def test_a_wrong_registration_is_refused() -> None:
    registry = TypeRegistry()
    registry.register(Point)
    with pytest.raises(TypeError, match="both"):
        registry.register(Path, encode=str)
    with pytest.raises(TypeError, match="cannot be registered"):
        registry.register(int, encode=str, decode=int)
    with pytest.raises(ValueError, match="before its first use"):
        registry.register(Point, encode=list, decode=Point._make)


@pytest.mark.parametrize("mode", MODES)
def test_a_field_may_have_any_name(mode: str) -> None:
    """Field names never become part of a class's generated code, so they cannot clash with its variables."""
    names = ["value", "fields", "level", "cls", "self", "type", "v0", "key1", "é"]
    fields: dict[str, Any] = dict.fromkeys([*names, "class", "a.b", "ﬁ", "'\"\n)", ""], (int, 0))
    kinds: list[Any] = [
        make_dataclass("Plain", [(name, int, 0) for name in names]),
        make_dataclass("Keywords", [(name, int, 0) for name in names], kw_only=True),
        create_model("Model", **fields),
    ]
    for kind in kinds:
        codec = codec_with(kind, mode)
        defaults: dict[str, int] = kind().__dict__
        value = kind(**{name: at for at, name in enumerate(defaults)})
        assert codec.decode(codec.encode(value)) == value


class Line(BaseModel):
    count: int = Field(gt=0)


class Cart(BaseModel):
    lines: list[Line]
    note: str = ""


def grown(items: list[int]) -> list[int]:
    items.append(0)
    return items


class Growing(BaseModel):
    metadata: Annotated[list[int], BeforeValidator(grown)]  # Pydantic's schemas use this name too.


def test_plain_pydantic_model_is_encoded_without_trial_decoding_or_copying(
    codec: ValueCodec, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[object] = []

    def note(*arguments: object) -> None:
        calls.append(arguments)

    monkeypatch.setattr(vars(codec)["_trial"], "decode", note)
    monkeypatch.setattr(Line, "__deepcopy__", note)
    cart = Cart(lines=[Line(count=1)])
    assert codec.decode(codec.encode(cart)) == cart
    assert calls == []


def test_a_validator_changes_neither_the_sent_nor_the_received_model(codec: ValueCodec) -> None:
    sent = Growing(metadata=[1])
    arrived = codec.decode(codec.encode(sent))
    assert vars(sent) == vars(arrived) == {"metadata": [1, 0]}


@pytest.mark.parametrize(("count", "text"), [(0, "greater than"), ("5", "the wrong type")])
def test_a_model_that_has_become_invalid_is_refused(count: Any, text: str) -> None:
    """[VALUE-8] Pydantic does not validate assignments, so a command's caller and a message's receiver must."""
    cart = Cart(lines=[Line(count=1)])
    cart.lines[0].count = count
    assert_refused(cart, f"Line .*{text}", path=r"Cart.lines\[0\]: ")


class Open(BaseModel, extra="allow"):
    def model_post_init(self, context: object, /) -> None:
        grown((self.model_extra or {})["seen"])


def test_round_trip_does_not_rerun_a_model_hook_on_extra_values(codec: ValueCodec) -> None:
    arrived: Any = codec.decode(codec.encode(Open.model_validate({"seen": [1]})))
    assert (arrived.model_extra, vars(arrived)) == ({"seen": [1, 0]}, {})


class Turn(TypedDict):
    role: str
    tokens: int


class Chat(BaseModel):
    turns: list[Turn] = []
    votes: dict[int, int] = {}


def test_typed_dict_may_have_its_keys_in_any_order(codec: ValueCodec) -> None:
    chat = Chat()
    chat.turns.append({"tokens": 3, "role": "user"})
    assert repr(codec.decode(codec.encode(chat))) == repr(chat)


@pytest.mark.parametrize("fields", [{"turns": [{"tokens": "3", "role": "user"}]}, {"votes": {"1": 2, 1: 3}}])
def test_dict_whose_keys_or_values_would_be_coerced_is_refused(fields: dict[str, Any]) -> None:
    assert_refused(Chat.model_construct(**fields), "wrong type")


class Pair(NamedTuple):
    left: int
    right: int


class Containers(BaseModel):
    numbers: set[int] = set()
    frozen: frozenset[float] = frozenset()
    pairs: set[tuple[int, str]] = set()
    groups: set[frozenset[int]] = set()
    queue: deque[int] = deque()
    counts: Counter[int] = Counter()
    totals: defaultdict[str, int] = defaultdict(int)
    pair: Pair = Pair(0, 0)
    selection: set[int | Literal["all"]] = set()
    either: set[int | str] = set()
    words: set[Annotated[str, StringConstraints(to_lower=True)]] = set()


@pytest.mark.parametrize(
    "fields",
    [
        {"numbers": {"1"}},
        {"numbers": {"1", 1, 2}},
        {"selection": {"1", "all"}},
        {"counts": Counter({1: 1, "1": 1})},
        {"frozen": frozenset({"1.5"})},
        {"pairs": {("1", "a"), (2, "b")}},
        {"groups": {frozenset({"1"}), frozenset({2})}},
        {"queue": deque([1, "2"])},
        {"counts": Counter({"1": 1})},
        {"totals": defaultdict(str, a="1")},
        {"pair": Pair(1, cast("int", "2"))},
    ],
    ids=lambda fields: next(iter(fields)),  # the repr of a set differs between processes
)
def test_a_container_whose_items_would_be_coerced_is_refused_unless_it_is_stored(
    fields: dict[str, Any],
) -> None:
    """A value that an earlier version has accepted must stay readable."""
    model = Containers.model_construct(**fields)
    types = TypeRegistry()
    types.register(Containers)
    stored = ValueCodec(types, CodecMode.STATE)
    messages = ValueCodec(types)
    assert stored.decode(stored.encode(model)) == model
    assert_refused(model, "(wrong type|Pair.right is declared as int)")
    name = next(iter(fields))
    body = [types.codec_for(Containers).name, {name: msgpack.unpackb(messages.encode(fields[name]))}]
    with pytest.raises(SerializationError, match="wrong type"):
        messages.decode(msgpack.packb(msgpack.ExtType(p.EXT_DATACLASS, msgpack.packb(body))))


@pytest.mark.parametrize(
    "fields",
    [{"frozen": frozenset({1})}, {"either": {1, "1"}}, {"words": {"Tea"}}],
    ids=lambda fields: next(iter(fields)),
)
def test_a_set_whose_items_keep_their_value_or_their_type_arrives_unchanged(fields: dict[str, Any]) -> None:
    codec = ValueCodec(TypeRegistry())
    model = Containers.model_construct(**fields)
    assert codec.decode(codec.encode(model)) == model


class Array:
    """Like a numpy array, this compares item by item, and the result has no truth value."""

    def __init__(self, items: list[int]) -> None:
        self.items = items

    __hash__ = object.__hash__

    def __eq__(self, other: Any) -> Any:
        return Array([one == another for one, another in zip(self.items, other.items, strict=True)])

    def __bool__(self) -> bool:
        raise ValueError("the truth value of an array is ambiguous")


@dataclass
class Embedding:
    vector: Array

    @cached_property
    def doubled(self) -> Array:
        return Array([2 * item for item in self.vector.items])


@dataclass
class CheckedEmbedding(Embedding):
    def __post_init__(self) -> None:
        self.head = Array(self.vector.items[:1])


class EmbeddingModel(BaseModel, arbitrary_types_allowed=True):
    vector: Array
    _head: Array = PrivateAttr()

    def model_post_init(self, context: object, /) -> None:
        self._head = Array(self.vector.items[:1])


@pytest.mark.parametrize("mode", CodecMode)
def test_registered_array_works_beside_hooks_and_cached_or_private_attributes(mode: CodecMode) -> None:
    types = TypeRegistry()
    types.register(Array, encode=lambda array: array.items, decode=Array)
    codec = ValueCodec(types, mode)
    vector = Array([1, 2])
    cached = Embedding(vector)
    assert cached.doubled.items == [2, 4]
    for record in (cached, CheckedEmbedding(vector), EmbeddingModel(vector=vector)):
        decoded: Any = codec.decode(codec.encode(record))
        assert decoded.vector.items == [1, 2]

    changed = EmbeddingModel(vector=vector)
    changed._head = Array([9])
    with pytest.raises(SerializationError, match="private attributes"):
        codec.encode(changed)
