"""Per-class fingerprints, which show what stored values a deploy may have made unreadable (ACTOR-96).

A fingerprint is a hash of everything in a class that affects decoding. Declarations, such as fields and enum
members, are described structurally. Code that runs on stored data, such as `migrate` or an index method, is
represented by its whole source file. When in doubt, a class counts as changed, because that only costs time.

An actor type has two fingerprints. One covers its state. The other covers the messages that it accepts, which
matter only for stored messages and jobs. A message class that also occurs in a state is a value type like any
other, and has its own fingerprint.
"""

from __future__ import annotations

import hashlib
import inspect
import os
import re
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import MISSING
from enum import Enum
from functools import partial
from pathlib import Path
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple, NewType, TypeAliasType, cast, get_args, get_origin
from weakref import WeakKeyDictionary

from casty.base.annotations import annotations_of, hints_of, value_of
from casty.replicated.execution.actor_class import ActorClass
from casty.replicated.protocol.job_messages import PREFIX as QUEUES
from casty.replicated.store.keys import ACTORS, ROWS
from casty.values.records import is_record, is_validated, record_fields
from casty.values.registry import TypeRegistry, qualname_in, wire_name
from casty.values.type_hints import field_hints

_DIGEST_BYTES: Final = 8
_RETIRED: Final = b"retired"
_QUEUES: Final = QUEUES.encode()
_END_OF_ACTOR_TYPE: Final = rb"(?:[/\0]|\Z)"

_HOOKS: Final = ("migrate", "__post_init__", "model_post_init", "_missing_")
# These also run during decoding, but `dataclass` and `NamedTuple` usually generate them from the fields.
_SPECIAL_METHODS: Final = ("__new__", "__init__", "__setattr__", "__hash__", "__eq__")
_VALIDATOR_KINDS: Final = ("validators", "field_validators", "root_validators", "model_validators")

# A program may have thousands of classes, and is fingerprinted again whenever it declares another.
_type_digests: Final = WeakKeyDictionary[type, bytes]()


class ChangedClasses:
    """The actor types and value types that differ between two application versions.

    An instance is falsy if nothing differs.

    Args:
        actors: The actor types whose state may load differently. All of their records are affected.
        receivers: The actor types whose accepted messages differ. Their states and rows are not affected.
        types: The wire names of the value types that differ.
    """

    def __init__(self, actors: Collection[str], receivers: Iterable[str], types: Iterable[str]) -> None:
        all_actors = sorted({*actors, *receivers})
        self._actor_names = _any_of(all_actors)
        self._state_keys = _any_of(actors, suffix=_END_OF_ACTOR_TYPE)
        self._message_keys = _any_of(all_actors, suffix=_END_OF_ACTOR_TYPE)
        # A relocated class may be stored under any earlier module, so only its qualified name is searched for.
        self._type_names = _any_of(f":{qualname_in(name)}" if qualname_in(name) else name for name in types)

    def __bool__(self) -> bool:
        return self._actor_names is not None or self._type_names is not None

    def affects(self, key: bytes, value: bytes) -> bool:
        """Return whether a store item may decode differently now, judging only by its raw bytes."""
        if self._type_names is not None and self._type_names.search(value):
            return True
        if self._actor_names is None:
            return False
        if key.startswith(_QUEUES, 1):
            # A job names the actor that must accept its result.
            return self._actor_names.search(value) is not None
        keys = self._state_keys if key.startswith((ACTORS, ROWS)) else self._message_keys
        return keys is not None and keys.match(key, 1) is not None


class Fingerprints(NamedTuple):
    """The fingerprints of one application version."""

    actors: dict[str, bytes]
    """The attributes, decoding hooks and index methods of each actor class, by actor type."""
    messages: dict[str, bytes]
    """The messages and job outcomes that each actor class accepts, by actor type."""
    types: dict[str, bytes]
    """The value types, by wire name."""

    @classmethod
    def of(
        cls, classes: Mapping[str, ActorClass], retired: Iterable[str], registry: TypeRegistry
    ) -> Fingerprints:
        """Fingerprint the running application. This calls the constructors of its actors."""
        actors = dict.fromkeys(retired, _RETIRED)
        messages: dict[str, bytes] = {}
        for name, actor_class in classes.items():
            actors[name] = _digest(_describe_actor, actor_class)
            messages[name] = _digest(_describe_messages, actor_class)
        types: dict[str, bytes] = {}
        for name, kind in registry.accepted_types().items():
            functions = registry.conversion_of(kind)
            if functions is not None:
                types[name] = _digest(_describe_converted, kind, functions)
                continue
            if kind not in _type_digests:
                _type_digests[kind] = _digest(_describe_type, kind)
            types[name] = _type_digests[kind]
        return cls(actors, messages, types)

    def changes_since(self, old: Fingerprints) -> ChangedClasses:
        """Return the classes that were added, changed or removed since `old`."""
        return ChangedClasses(
            actors=_differing(self.actors, old.actors),
            receivers=_differing(self.messages, old.messages),
            types=_differing(self.types, old.types),
        )


def _differing(new: Mapping[str, bytes], old: Mapping[str, bytes]) -> list[str]:
    return sorted(name for name in new.keys() | old.keys() if new.get(name) != old.get(name))


def _any_of(names: Iterable[str], suffix: bytes = b"") -> re.Pattern[bytes] | None:
    alternatives = [re.escape(name.encode()) for name in names]
    if not alternatives:
        return None
    return re.compile(b"(?:" + b"|".join(alternatives) + b")" + suffix)


def _digest(describe: Callable[..., object], *subjects: object) -> bytes:
    try:
        description = ascii(describe(*subjects))
    except Exception:
        # A source file is missing, or user code has raised. The class then counts as changed at every start.
        return os.urandom(_DIGEST_BYTES)
    return hashlib.blake2b(description.encode(), digest_size=_DIGEST_BYTES).digest()


def _describe_actor(actor_class: ActorClass) -> object:
    first = actor_class.sample_attributes()
    second = actor_class.sample_attributes()
    attributes: list[object] = []
    for name, value in sorted(first.items()):
        initial = _describe(value)
        if initial != _describe(second[name]):
            initial = "varies"  # such as `uuid4()`, which must not look like a change at every start
        declared = getattr(value, "__orig_class__", value.__class__)
        attributes.append((name, _describe(declared), actor_class.types[name].declared, initial))
    return attributes, _describe_hooks(actor_class.kind), _describe_indexes(actor_class)


def _describe_indexes(actor_class: ActorClass) -> object:
    """Describe the index methods, whose results the check compares with the stored entries.

    An inherited method may call one that the class overrides, so the class's own source file counts too.
    """
    if not actor_class.indexes:
        return None
    indexes = [
        (each.keys.name, each.definition.is_unique, each.definition.method) for each in actor_class.indexes
    ]
    return _describe(indexes), _module_source(actor_class.kind)


def _describe_messages(actor_class: ActorClass) -> object:
    return [_describe(None if each is None else set(each)) for each in actor_class.accepted_types()]


def _describe_converted(cls: type, functions: object) -> object:
    return _describe(cls.__mro__), _module_source(cls), _describe(functions)


def _describe_type(cls: Any) -> object:
    parts: list[object] = [cls.__mro__]
    if Enum in cls.__mro__:
        parts += [cls.__members__, getattr(cls, "_boundary_", None)]
    elif is_record(cls):
        hints = field_hints(cls)
        for field in record_fields(cls):
            hint = hints.get(field.name, field.type)
            parts.append((field.name, hint, field.default, field.default_factory, field.init, field.compare))
        parts.append(getattr(cls, "__dataclass_params__", None))
    else:
        # The annotated attributes of an application error count as its fields.
        hints = hints_of(cls)
        for base in cls.__mro__:
            parts += [(name, hints.get(name), getattr(cls, name, MISSING)) for name in annotations_of(base)]
    if is_validated(cls):
        parts += [getattr(cls, name, None) for name in ("model_config", "__pydantic_config__")]
        parts += [(info.annotation, info.metadata) for info in cls.__pydantic_fields__.values()]
        for kind in _VALIDATOR_KINDS:
            parts += [each.func for each in getattr(cls.__pydantic_decorators__, kind).values()]
    for name in _SPECIAL_METHODS:
        method = getattr(cls, name)
        is_generated = isinstance(method, FunctionType) and method.__code__.co_filename == "<string>"
        if method is None or (isinstance(method, FunctionType) and not is_generated):
            parts.append((name, method))
    return _describe(parts), _describe_hooks(cls)


def _describe_hooks(cls: type) -> object:
    hooks = [
        vars(base)[name]
        for base in cls.__mro__
        for name in _HOOKS
        if name in vars(base) and not _is_library(base)
    ]
    if not hooks:
        return None
    return _describe(hooks), _module_source(cls)


def _describe(thing: Any, outer: tuple[int, ...] = ()) -> object:
    """Describe a value, type hint or function in a way that is stable across processes.

    `outer` has the ids of the objects that contain `thing`.
    """
    if id(thing) in outer:
        return "recursive"
    if thing is MISSING:
        return "missing"
    if inspect.isclass(thing):
        return wire_name(thing)
    kind = type(cast("object", thing))
    parts = _parts_of(thing)
    if parts is None:
        return repr(thing)
    described = [_describe(part, (*outer, id(thing))) for part in parts]
    if kind in (set, frozenset):
        described.sort(key=repr)
    return wire_name(kind), described


def _parts_of(thing: Any) -> Iterable[object] | None:
    """Return the components that describe `thing`, or None if its `repr` is a sufficient description."""
    kind = type(cast("object", thing))
    if get_origin(thing) is not None:
        return get_origin(thing), *get_args(thing)
    if kind is TypeAliasType:
        return [value_of(thing)]
    if kind is NewType:
        return [thing.__supertype__]
    if kind in (staticmethod, classmethod, MethodType):
        return [thing.__func__]
    if kind is partial:
        return thing.func, thing.args, thing.keywords
    if kind is FunctionType:
        return _function_parts(thing)
    if inspect.isroutine(cast("object", thing)):
        return [getattr(thing, "__qualname__", thing)]
    return _value_parts(thing)


def _value_parts(value: Any) -> Iterable[object] | None:
    kind = type(cast("object", value))
    if Enum in kind.__mro__:
        return value.name, value.value
    if is_record(kind):
        return [(field.name, getattr(value, field.name, MISSING)) for field in record_fields(kind)]
    if kind is deque:
        return value.maxlen, *value
    if kind is defaultdict:
        return value.default_factory, *value.items()
    if kind in (list, tuple, set, frozenset):
        return [*value]
    if issubclass(kind, Mapping):
        return [*value.items()]
    return None


def _function_parts(function: FunctionType) -> Iterable[object]:
    if _is_library(function):
        return function.__module__, function.__qualname__
    code = function.__code__
    captured = [cell.cell_contents for cell in function.__closure__ or ()]
    return (
        code.co_qualname,
        code.co_firstlineno,
        _file_digest(code.co_filename),
        function.__defaults__,
        captured,
    )


def _is_library(thing: type | FunctionType) -> bool:
    package = thing.__module__.partition(".")[0]
    return package == "pydantic" or package in sys.stdlib_module_names


def _module_source(cls: type) -> bytes:
    if _is_library(cls):
        return b""
    return _file_digest(inspect.getfile(cls))


def _file_digest(path: str) -> bytes:
    return hashlib.blake2b(Path(path).read_bytes(), digest_size=_DIGEST_BYTES).digest()
