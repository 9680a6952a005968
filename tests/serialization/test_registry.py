"""The types that a node accepts; names from a peer never load or run code (spec VALUE-2; T-01, T-02)."""

import importlib.util
import subprocess
import sys
import types
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, NewType

import msgpack
import pytest

from casty.base import _protocol as p
from casty.errors import SerializationError, UnknownTypeError
from casty.serialization.registry import TypeRegistry
from casty.serialization.type_hints import classes_in
from casty.serialization.wire_names import wire_name
from tests.wire.nodes import value_codec
from tests.wire.orders import Add, Color, Get, Item, Order

if TYPE_CHECKING:
    from elsewhere import Unknown


def named(name: str, code: int = p.EXT_DATACLASS, content: object = None) -> bytes:
    """Encode a dataclass or enum value with an arbitrary type name, as a peer could send it."""
    body = msgpack.packb([name, {} if content is None else content])
    return msgpack.packb(msgpack.ExtType(code, body))


def admits(registry: TypeRegistry, cls: type) -> bool:
    """Return whether the registry accepts `cls` under its default wire name."""
    try:
        registry.codec_named(wire_name(cls))
    except UnknownTypeError:
        return False
    return True


# Which types are accepted.


def test_new_registry_accepts_no_classes() -> None:
    """[VALUE-2] A class is not accepted merely because its module is loaded."""
    registry = TypeRegistry()
    assert not any(admits(registry, cls) for cls in (Add, Order, Color))


def test_a_registered_type_is_admitted_and_its_package_trusted() -> None:
    """[VALUE-2] Registering one type also admits the other loaded types of its package."""
    registry = TypeRegistry()
    registry.register(Add)
    assert all(admits(registry, cls) for cls in (Add, Get, Color))


def test_a_type_sent_from_here_vouches_for_its_package() -> None:
    """[VALUE-2] A node that sends a type accepts the types of that package."""
    registry = TypeRegistry()
    value_codec(registry).encode([Get()])
    assert admits(registry, Order)


def test_trusting_a_class_admits_the_other_types_of_its_package() -> None:
    """[VALUE-2] Spawning an actor class makes the registry trust its package."""
    registry = TypeRegistry()
    registry.trust(Add)
    assert admits(registry, Order)


def test_trusted_modules_are_trusted_and_no_others() -> None:
    """[VALUE-2] With an explicit list, only the listed modules and their submodules are trusted."""
    enough: list[list[str]] = [["tests"], ["tests.wire"], ["tests.wire.orders"], ["os", "tests.wire.orders"]]
    assert all(admits(TypeRegistry(trusted), Add) for trusted in enough)
    too_little: list[list[str]] = [[], ["test"], ["tests.wire.order"], ["tests.wire.orders.Add"]]
    for trusted in too_little:
        registry = TypeRegistry(trusted)
        registry.trust(Add)
        value_codec(registry).encode(Get())
        assert not admits(registry, Add)


def test_trusted_modules_may_not_be_a_single_string() -> None:
    """[VALUE-2] A string is rejected rather than treated as a collection of one-letter module names."""
    with pytest.raises(TypeError, match="must be a collection of names, not 'tests'"):
        TypeRegistry("tests")


def test_with_no_trusted_modules_the_registry_decides() -> None:
    """[VALUE-2] With an empty list, only registered types and the message types of spawned actors
    are accepted.
    """
    registry = TypeRegistry(())
    registry.register(Get)
    registry.admit(Order | int)
    assert [cls for cls in (Add, Get, Item, Order, Color) if admits(registry, cls)] == [Get, Item, Order]


# The classes that a message type refers to.

type Alias = Get | list["Add"]
type Broken = Unknown
type Wrong = types.NoSuchType
UserId = NewType("UserId", Add)


@dataclass
class Everything[T]:
    plain: Add
    quoted: Get
    optional: Item | None
    nested: dict[str, list[tuple[Order, ...]]]
    annotated: Annotated[Color, "note"]
    generic: T
    again: Everything[T] | None = None
    number: int = 0


@dataclass
class Partly:
    seen: Add
    unseen: Unknown
    also: list[Get] = field(default_factory=list)


class Odd(Enum):
    ONE = 1


@pytest.mark.parametrize(
    ("hint", "found"),
    [
        (Add, {Add}),
        (Add | None, {Add}),
        (Alias, {Get, Add}),
        (Broken, set()),
        (Wrong, set()),
        (Annotated[Add, Item("an annotation", 1.0)], {Add}),
        (UserId, {Add}),
        (Color, {Color}),
        (Literal[Odd.ONE, "x"], {Odd}),
        (Everything[Odd], {Everything, Add, Get, Item, Order, Color, Odd}),
        (Partly, {Partly, Add, Get}),
        (Order, {Order, Item}),
        (int, set()),
        (Any, set()),
        (None, set()),
        ("Add", set()),
    ],
    ids=lambda value: "" if isinstance(value, set) else str(value),
)
def test_a_message_type_names_classes_at_any_depth(hint: object, found: set[type]) -> None:
    """[VALUE-2] The argument of `Actor[...]` and the type hints of its fields are searched recursively."""
    assert classes_in([hint]) == found


def test_classes_are_found_in_type_variables_and_argument_lists() -> None:
    """[VALUE-2] The search of type hints finds classes in the bounds and constraints of type variables, and
    in argument lists.
    """

    def bound[B: Add](value: B) -> Callable[[Get], B]:
        raise NotImplementedError

    def chosen[C: (Item, Order)](value: C) -> C:
        raise NotImplementedError

    assert classes_in([*bound.__type_params__]) == {Add}
    assert classes_in([*chosen.__type_params__]) == {Item, Order}
    assert classes_in([types.GenericAlias(list, ([Get, Color],))]) == {Get, Color}


def test_admission_reaches_the_fields_of_fields() -> None:
    """[VALUE-2] A spawned actor's messages and their nested fields are accepted without any trusted module."""
    registry = TypeRegistry(())
    registry.admit(Everything[Odd])
    assert all(admits(registry, cls) for cls in (Everything, Odd, Order, Item))


# Names.


def test_a_name_given_at_registration_is_the_name_on_the_wire() -> None:
    """[VALUE-2] A class is sent under the name given at registration, so it can move to another module and
    still be recognized.
    """
    registry = TypeRegistry(())
    codec = value_codec(registry)
    registry.register(Add, "shop/add")
    assert b"shop/add" in codec.encode(Add(2))
    assert codec.decode(named("shop/add")) == codec.decode(named(wire_name(Add))) == Add()


def test_a_later_registration_renames_what_has_been_sent_before() -> None:
    """[VALUE-2] A codec does not keep using a name that it cached before the registration."""
    registry = TypeRegistry()
    codec = value_codec(registry)
    assert b"tests.wire.orders:Add" in codec.encode(Add(2))
    registry.register(Add, "add")
    assert b"tests.wire.orders:Add" not in codec.encode(Add(2))
    assert codec.decode(codec.encode(Add(2))) == Add(2)


def test_two_classes_cannot_be_registered_under_one_name() -> None:
    """[VALUE-2] Registering a second class under a taken name fails, because a message could then decode as
    the wrong class.
    """
    registry = TypeRegistry()
    registry.register(Add, "x")
    registry.register(Add, "x")
    with pytest.raises(
        ValueError,
        match=r"'x' is already registered for <class '.*Add'>; choose another name for <class '.*Get'>",
    ):
        registry.register(Get, "x")


@pytest.mark.parametrize("thing", [int, list, object, Exception, 5, None, len, Add()])
def test_only_dataclasses_and_enums_can_be_registered(thing: Any) -> None:
    """[VALUE-2] Registering a class that is neither a dataclass nor an enum fails, because the decoder would
    not instantiate it.
    """
    with pytest.raises(TypeError, match="only dataclasses and enums can be registered, not"):
        TypeRegistry().register(thing)


def test_local_class_can_be_sent_once_it_has_a_name() -> None:
    """[VALUE-2] A class defined inside a function needs an explicit name, because a receiver cannot
    look it up.
    """

    @dataclass
    class Local:
        x: int

    registry = TypeRegistry()
    codec = value_codec(registry)
    with pytest.raises(SerializationError, match="is local to a function"):
        codec.encode(Local(1))
    with pytest.raises(ValueError, match="is local to a function; pass a name to register_type"):
        registry.register(Local)
    registry.admit(Local)
    assert not admits(registry, Local)
    registry.register(Local, "local")
    assert codec.decode(codec.encode(Local(1))) == Local(1)
    assert not admits(registry, Local)


def test_a_class_defined_again_takes_the_place_of_the_first() -> None:
    """[VALUE-2] Reloading a module does not cause a name collision."""
    registry = TypeRegistry(())
    registry.register(Add)
    again: Any = dataclass(type("Add", (), {"__annotations__": {"amount": int}, "__module__": Add.__module__}))
    registry.register(again)
    assert type(value_codec(registry).decode(named(wire_name(Add), content={"amount": 1}))) is again


def test_unknown_type_error_explains_how_to_register_it() -> None:
    """[VALUE-2] The error says how to fix the problem, and quotes only a short, escaped part of the name."""
    with pytest.raises(
        UnknownTypeError,
        match=r"type 'shop:Refund' is not registered on this node: .*register_type.*trusted_modules",
    ):
        value_codec().decode(named("shop:Refund"))
    with pytest.raises(UnknownTypeError) as caught:
        value_codec().decode(named("shop:" + "\x1b" * 10_000))
    assert len(str(caught.value)) < 700
    assert "\x1b" not in str(caught.value)


# The main module, which has two names.


@pytest.fixture
def main_module(monkeypatch: pytest.MonkeyPatch) -> types.ModuleType:
    """Replace `__main__` with a module that defines the dataclass `Job`."""
    module = types.ModuleType("__main__")
    module.__dict__["Job"] = make_class("__main__", "Job")
    monkeypatch.setitem(sys.modules, "__main__", module)
    return module


def make_class(module: str, name: str) -> Any:
    return dataclass(type(name, (), {"__annotations__": {"n": int}, "__module__": module}))


def test_a_script_is_called_main(main_module: types.ModuleType) -> None:
    """[VALUE-2] All nodes that run the same script agree on the name `__main__`."""
    registry = TypeRegistry()
    codec = value_codec(registry)
    job = main_module.Job(1)
    data = codec.encode(job)
    assert b"__main__:Job" in data
    assert codec.decode(data) == job


@pytest.mark.usefixtures("main_module")
def test_a_script_whose_module_others_import_is_told_how_to_start() -> None:
    """[VALUE-2] `python shop.py` calls its type `__main__:Job`, while processes that import it call it
    `shop:Job`.
    """
    codec = value_codec(TypeRegistry())
    for name in "shop:Job", "__main__:Refund":  # Such a script receives the first and sends the second.
        with pytest.raises(UnknownTypeError, match="start it with `python -m MODULE`"):
            codec.decode(named(name))
    for name in "shop:Refund", "__main__:Job":  # The second exists, but is not trusted.
        with pytest.raises(UnknownTypeError, match="import its module"):
            value_codec(TypeRegistry(())).decode(named(name))


def test_a_module_run_with_m_is_called_by_its_name(
    main_module: types.ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[VALUE-2] A module run with `python -m` uses its real name, so it can talk to nodes that import it."""
    main_module.__spec__ = importlib.util.spec_from_loader("shop.worker", None)
    imported = types.ModuleType("shop.worker")
    imported.__dict__["Job"] = make_class("shop.worker", "Job")
    imported.__dict__["Only"] = make_class("shop.worker", "Only")
    monkeypatch.setitem(sys.modules, "shop.worker", imported)
    registry = TypeRegistry(("shop",))
    codec = value_codec(registry)
    data = codec.encode(main_module.Job(1))
    assert b"shop.worker:Job" in data
    assert type(codec.decode(data)) is main_module.Job
    assert type(codec.decode(named("shop.worker:Only", content={"n": 1}))) is imported.Only


@pytest.mark.parametrize("started_with_m", [False, True])
@pytest.mark.parametrize("still_runs", [False, True])
def test_the_program_is_the_same_module_in_a_spawned_process(
    monkeypatch: pytest.MonkeyPatch, started_with_m: bool, still_runs: bool
) -> None:
    """[VALUE-2] `multiprocessing` reruns the main module as `__mp_main__`, and then also registers it as
    `__main__`.
    """
    here = types.ModuleType("__mp_main__")
    here.__dict__["Job"] = make_class("__mp_main__", "Job")
    if started_with_m:
        here.__spec__ = importlib.util.spec_from_loader("shop.worker", None)
    monkeypatch.setitem(sys.modules, "__mp_main__", here)
    monkeypatch.setitem(sys.modules, "__main__", types.ModuleType("__main__") if still_runs else here)
    name = b"shop.worker:Job" if started_with_m else b"__main__:Job"
    for trusted in ((), ("__mp_main__",), ("__main__",), None):
        registry = TypeRegistry(trusted)
        if trusted == ():
            registry.register(here.Job)
        if trusted == ("__main__",) and still_runs and started_with_m:
            continue  # Here `__main__` is a different program.
        codec = value_codec(registry)
        data = codec.encode(here.Job(1))
        assert name in data
        assert type(codec.decode(data)) is here.Job
        with pytest.raises(UnknownTypeError):
            codec.decode(named("__mp_main__:Job", content={"n": 1}))


# Decoding runs no code that a peer chooses.


def test_no_name_from_the_network_is_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """[VALUE-2] [T-02] A module named by a peer is not imported even if its package is trusted."""
    (tmp_path / "shop_canary.py").write_text("raise SystemExit('imported')")
    monkeypatch.syspath_prepend(str(tmp_path))
    for registry in (TypeRegistry(), TypeRegistry(("shop_canary",))):
        with pytest.raises(UnknownTypeError):
            value_codec(registry).decode(named("shop_canary:Canary"))
    assert "shop_canary" not in sys.modules


def test_a_type_name_cannot_run_a_command(tmp_path: Path) -> None:
    """[VALUE-2] [T-01] Only dataclasses and enums are instantiated, even from a trusted package."""
    canary = tmp_path / "canary"
    registry = TypeRegistry(("subprocess", "os", "builtins"))
    arguments = {"args": ["touch", str(canary)]}
    for name in ("subprocess:Popen", "subprocess:run", "os:system", "builtins:eval", "builtins:int"):
        for code in (p.EXT_DATACLASS, p.EXT_ENUM):
            with pytest.raises(UnknownTypeError):
                value_codec(registry).decode(named(name, code, arguments))
    assert not canary.exists()
    assert "Popen" in vars(subprocess)


@pytest.mark.parametrize(
    "name",
    [
        "tests.wire.orders:",
        ":Add",
        "tests.wire.orders",
        "tests.wire.orders:Add.amount",
        "tests.wire.orders:Color.RED",
        "tests.wire.orders:annotations",
        "tests.wire.orders:orders_registry",
        "tests.wire.orders:dataclass",
        "tests.wire.orders:TypeRegistry",
        "tests.wire.orders:sys.modules",
        "tests.serialization.test_registry:Add",
        "tests.serialization.test_registry:p.EXT_DATACLASS",
        "tests.wire.orders:Add.__class__",
        "tests.wire.orders:Add.__init__.__globals__",
        "tests..orders:Add",
        "",
    ],
)
def test_type_name_does_not_resolve_through_imports_or_attributes(name: str) -> None:
    """[VALUE-2] A class cannot be reached through a module's imports or through the attributes of another
    class.
    """
    with pytest.raises(UnknownTypeError):
        value_codec(TypeRegistry(("tests", ""))).decode(named(name))


def test_resolving_a_type_name_runs_no_lazy_module_hooks(monkeypatch: pytest.MonkeyPatch) -> None:
    """[VALUE-2] Looking up a type name from the network never triggers a module's `__getattr__` or
    `__getattribute__`.
    """
    asked: list[str] = []

    class Lazy(types.ModuleType):
        def __getattribute__(self, name: str) -> Any:
            asked.append(name)
            raise AssertionError(name)

    class Proxy:
        @property
        def __class__(self) -> Any:
            asked.append("__class__")
            return type

    eager = types.ModuleType("lazy_shop.eager")
    eager.__dict__.update(thing=Proxy(), __getattr__=asked.append)
    monkeypatch.setitem(sys.modules, "lazy_shop", Lazy("lazy_shop"))
    monkeypatch.setitem(sys.modules, "lazy_shop.eager", eager)
    monkeypatch.setitem(sys.modules, "lazy_shop.nothing", None)
    codec = value_codec(TypeRegistry(("lazy_shop",)))
    for name in (
        "lazy_shop:Thing",
        "lazy_shop.eager:Thing",
        "lazy_shop.eager:thing",
        "lazy_shop.nothing:Thing",
    ):
        with pytest.raises(UnknownTypeError):
            codec.decode(named(name))
    assert asked == []


def test_enums_and_dataclasses_are_not_taken_for_each_other() -> None:
    """[VALUE-4] The extension code must match the kind of class that the name refers to."""
    codec = value_codec(TypeRegistry(("tests",)))
    with pytest.raises(SerializationError, match="orders:Color is an enum"):
        codec.decode(named("tests.wire.orders:Color"))
    with pytest.raises(SerializationError, match="orders:Add is a dataclass"):
        codec.decode(named("tests.wire.orders:Add", p.EXT_ENUM, 1))
    with pytest.raises(SerializationError, match="could not be created: ValueError: 7 is not a valid Color"):
        codec.decode(named("tests.wire.orders:Color", p.EXT_ENUM, 7))
