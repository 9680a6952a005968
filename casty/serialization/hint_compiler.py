"""Compile a type hint into the `matchers` that the sender of a command applies (VALUE-12).

A matcher accepts every value that a type checker would. A hint that cannot be resolved or checked at run time,
such as a protocol, matches any value.
"""

import inspect
import re
import typing
from collections import deque
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import NoneType, get_original_bases
from typing import Any, Final, ForwardRef, NamedTuple, NewType, TypeVar, TypeVarTuple

from casty.base.annotations import (
    annotations_of,
    bounds_of,
    is_type_alias,
    is_typeddict,
    qualified_hints_of,
    resolve_alias,
    resolve_in,
    resolve_in_module,
    value_of,
)
from casty.base.frozen_dates import unpatched
from casty.base.text import clipped
from casty.serialization.field_types import ANY_VALUE, BUFFERS, check_of, is_unpacked
from casty.serialization.matchers import (
    ANY,
    ClassMatcher,
    CollectionMatcher,
    Keys,
    LiteralMatcher,
    Matcher,
    RecordMatcher,
    Reference,
    TupleMatcher,
    TypedDictMatcher,
    UndeclaredKey,
    UnionMatcher,
)
from casty.serialization.records import is_record
from casty.serialization.type_hints import field_hints

_WRAPPERS: Final = (typing.Annotated, typing.Final, typing.Required, typing.NotRequired, typing.ReadOnly)
"""The forms whose first argument is the actual type."""
_COLLECTIONS: Final = (list, set, frozenset, deque, dict, frozendict)
_COLLECTION_MODULES: Final = ("builtins", "collections", "collections.abc")


class _Item(NamedTuple):
    """An item of a tuple, or a type argument."""

    matcher: Matcher
    is_repeated: bool = False


class _Scope(NamedTuple):
    """What the names in a hint stand for."""

    module: str
    variables: Mapping[object, tuple[_Item, ...]]
    """The arguments of the type variables. Only a `TypeVarTuple` can have several."""
    owner: type = object
    """The class that `Self` stands for."""


class HintCompiler:
    """Compiles one annotation, and the hints that it refers to."""

    def __init__(self) -> None:
        self.is_stricter = False
        """Whether the matcher may refuse a value that the readers' check, `check_of`, accepts."""
        self._compiled: dict[Hashable, Matcher] = {}
        self._open: list[object] = []
        """The aliases that are being compiled."""

    def compile(self, hint: object, module: str) -> Matcher:
        """Return the matcher for a hint that is written in a module."""
        return self._compile(hint, _Scope(module, {}))

    def compile_field(self, cls: type, name: str, hint: object) -> Matcher:
        """Return the matcher for a record's field, given the type arguments that the class gives its bases."""
        return self._compile(hint, self._field_scope(cls, _Scope(cls.__module__, {}), name))

    def _compile(self, hint: Any, scope: _Scope) -> Matcher:
        # The same hint must give the same matcher, or a recursive type would get a new one at every level.
        variables = scope.variables if isinstance(hint, (str, ForwardRef)) else _variables_in(hint)
        key = hint, scope.module, scope.owner, *map(scope.variables.get, variables)
        try:
            matcher = self._compiled.get(key)
        except TypeError:  # the metadata in `Annotated` need not be hashable
            return self._new_matcher(hint, scope)
        if matcher is None:
            matcher = self._compiled[key] = self._new_matcher(hint, scope)
        return matcher

    def _new_matcher(self, hint: Any, scope: _Scope) -> Matcher:
        origin = typing.get_origin(hint) or hint
        arguments = typing.get_args(hint)
        if is_typeddict(origin):
            self.is_stricter = True
            keys = partial(self._keys, origin, self._scope_inside(hint, scope))
            return TypedDictMatcher(_name_of(hint), keys)
        if origin is typing.Union:
            return _union([self._compile(member, scope) for member in arguments])
        if origin in _WRAPPERS and arguments:
            self.is_stricter |= origin is not typing.Annotated
            return self._compile(arguments[0], scope)
        if isinstance(hint, NewType):
            return self._compile(hint.__supertype__, _Scope(hint.__module__, {}))
        if is_type_alias(origin):
            return self._alias(hint, scope)
        if origin is tuple and hasattr(hint, "__args__"):
            return self._tuple(hint, scope)
        if hint is None or isinstance(origin, type):
            return self._instance(hint, scope)
        self.is_stricter = True
        if origin is typing.Literal:
            return LiteralMatcher(_name_of(hint), arguments)
        if isinstance(hint, (str, ForwardRef)):
            return self._quoted(hint, scope)
        if isinstance(hint, TypeVar):
            return self._variable(hint, scope)
        if hint is typing.Self:
            return self._class(scope.owner)
        if hint is typing.LiteralString:
            return self._class(str)
        if hint in (typing.Never, typing.NoReturn):
            return ClassMatcher("Never", lambda value: False)
        if isinstance(hint, sentinel):
            return LiteralMatcher(repr(hint), [hint])
        return ANY

    def _quoted(self, hint: str | ForwardRef, scope: _Scope) -> Matcher:
        """Compile the name that remains in a recursive alias such as `Tree = list["Tree"]`."""
        resolved = resolve_in_module(scope.module, hint)
        if isinstance(resolved, (str, ForwardRef)):
            return ANY
        name = hint if isinstance(hint, str) else hint.__forward_arg__
        return Reference(name, partial(self._compile, resolved, scope))

    def _variable(self, variable: TypeVar, scope: _Scope) -> Matcher:
        if variable in scope.variables:
            return scope.variables[variable][0].matcher
        bounds = bounds_of(variable)
        return _union([self.compile(bound, variable.__module__) for bound in bounds]) if bounds else ANY

    def _alias(self, hint: Any, scope: _Scope) -> Matcher:
        alias = typing.get_origin(hint) or hint
        if value_of(alias) is None:
            return ANY
        is_recursive = alias in self._open
        self.is_stricter |= is_recursive or not isinstance(alias, typing.TypeAliasType)
        if is_recursive:
            return Reference(_name_of(hint), partial(self._alias, hint, scope))
        self._open.append(alias)
        try:
            return self._compile(resolve_alias(alias), self._scope_inside(hint, scope))
        finally:
            self._open.pop()

    def _tuple(self, hint: Any, scope: _Scope) -> Matcher:
        arguments = typing.get_args(hint)
        items = self._items(arguments, scope)
        repeated = [at for at, item in enumerate(items) if item.is_repeated]
        if repeated and len(items) == 1:
            return CollectionMatcher(_name_of(hint), self._class(tuple), items[0].matcher)
        if len(repeated) > 1:  # this is not a valid type
            return self._class(tuple)
        self.is_stricter |= all(item.matcher is ANY for item in items)
        return TupleMatcher(_name_of(hint), [item.matcher for item in items], next(iter(repeated), None))

    def _items(self, arguments: Sequence[Any], scope: _Scope) -> list[_Item]:
        """Compile the arguments of a tuple or a generic type, with those that are unpacked in their places."""
        if len(arguments) == 2 and arguments[1] is ...:
            return [_Item(self._compile(arguments[0], scope), is_repeated=True)]
        items: list[_Item] = []
        for argument in arguments:
            items += self._unpacked(argument, scope) if is_unpacked(argument) else [self._item(argument, scope)]
        return items

    def _item(self, hint: object, scope: _Scope) -> _Item:
        return _Item(self._compile(hint, scope))

    def _unpacked(self, hint: Any, scope: _Scope) -> Sequence[_Item]:
        self.is_stricter = True
        if typing.get_origin(hint) is typing.Unpack:
            hint = typing.get_args(hint)[0]
        if is_type_alias(alias := typing.get_origin(hint) or hint):
            scope = self._scope_inside(hint, scope)
            hint = resolve_alias(alias)
        if typing.get_origin(hint) is tuple:
            return self._items(typing.get_args(hint), scope)
        return scope.variables.get(hint, [_Item(ANY, is_repeated=True)])

    def _instance(self, hint: Any, scope: _Scope) -> Matcher:
        """Compile a class, with the type arguments that it may have."""
        cls = NoneType if hint is None else typing.get_origin(hint) or hint
        outer = self._class(cls)
        if outer is ANY:
            return ANY
        if is_record(cls):
            inside = self._scope_inside(hint, scope)
            if all(len(items) == 1 and items[0].matcher is ANY for items in inside.variables.values()):
                return outer  # each record checks its own fields
            self.is_stricter = True
            return RecordMatcher(_name_of(hint), outer, partial(self._generic_fields, cls, inside))
        if cls.__module__ not in _COLLECTION_MODULES or not issubclass(cls, Iterable):
            return outer
        parts = [self._compile(argument, scope) for argument in typing.get_args(hint)[:2]]
        if all(part is ANY for part in parts):
            return outer
        # Readers do not look inside a frozendict or a named tuple, which an abstract collection may be.
        self.is_stricter |= not issubclass(cls, _COLLECTIONS)
        return CollectionMatcher(_name_of(hint), outer, *parts)

    def _class(self, cls: type) -> Matcher:
        name = cls.__qualname__ if cls is not NoneType else "None"
        check = check_of(cls)
        if check is not ANY_VALUE:
            return ClassMatcher(name, check.fits)
        if not _is_nominal(cls):
            return ANY
        self.is_stricter = True
        if cls in BUFFERS:  # it is bytes if it comes from another command
            return ClassMatcher(name, lambda value: isinstance(value, (bytes, *BUFFERS)))
        # A decoded ref may have another of Casty's classes than the one that was sent.
        own_bases = [base for base in cls.__mro__ if base.__module__.partition(".")[0] == "casty"]
        return ClassMatcher(name, partial(_is_instance, own_bases[-1] if cls in own_bases else unpatched(cls)))

    def _scope_inside(self, hint: Any, scope: _Scope) -> _Scope:
        """Return the scope of a generic class or alias, in which its variables have the hint's arguments."""
        generic = typing.get_origin(hint) or hint
        variables = generic.__type_params__ if is_type_alias(generic) else _variables_in(generic)
        items = self._items(typing.get_args(hint), scope)
        bound = dict(_bind(variables, items)) if hint is not generic else {}
        inside = _Scope(generic.__module__ or "", bound)
        for variable in variables:
            if isinstance(variable, TypeVar) and variable not in bound:
                with suppress(Exception):  # the default may be imported only for type checkers
                    if variable.has_default():
                        bound[variable] = (self._item(variable.__default__, inside),)
        return inside

    def _bases(self, cls: Any, scope: _Scope) -> Iterator[tuple[Any, _Scope]]:
        """Yield each direct base of a class that has the given scope, with the scope of that base."""
        for written in get_original_bases(cls):
            base = typing.get_origin(written) or written
            if isinstance(base, type) and base not in (typing.Generic, typing.Protocol):
                yield base, self._scope_inside(resolve_in(cls, written), scope)

    def _field_scope(self, cls: type, scope: _Scope, name: str) -> _Scope:
        """Return the scope of the class that annotates a field of `cls`."""
        owner = next((base for base in cls.__mro__ if name in annotations_of(base)), cls)
        while cls is not owner:
            bases = (each for each in self._bases(cls, scope) if owner in each[0].__mro__)
            cls, scope = next(bases, (owner, _Scope(owner.__module__, {})))
        return scope._replace(owner=owner)

    def _generic_fields(self, cls: type, scope: _Scope) -> dict[str, Matcher]:
        hints = {name: hint for name, hint in field_hints(cls).items() if _variables_in(hint)}
        return {name: self._compile(hint, self._field_scope(cls, scope, name)) for name, hint in hints.items()}

    def _keys(self, cls: Any, scope: _Scope) -> Keys:
        """Compile the keys of a `TypedDict`."""
        declared: dict[str, Matcher] = {}
        required: set[str] = set()
        others: Matcher = ANY
        # The class has copies of its bases' annotations, but only a base knows what their variables stand for.
        inherited: dict[str, str] = {}
        for base, base_scope in self._bases(cls, scope):
            if is_typeddict(base):
                keys = self._keys(base, base_scope)
                declared |= keys.declared
                required |= keys.required
                inherited |= {name: repr(written) for name, written in annotations_of(base).items()}
                others = others if keys.others is ANY else keys.others
        hints = qualified_hints_of(cls)
        for name, written in annotations_of(cls).items():
            if inherited.get(name) != repr(written):
                declared[name] = self._compile(hints.get(name, Any), scope)
            if name in hints and _is_required(hints[name], is_by_default=name in cls.__required_keys__):
                required.add(name)
        extra_items = getattr(cls, "__extra_items__", typing.NoExtraItems)
        if getattr(cls, "__closed__", None):
            others = UndeclaredKey(cls.__qualname__)
        elif extra_items is not typing.NoExtraItems:
            others = self._compile(extra_items, scope)
        return Keys(declared, frozenset(required), others)


def _variables_in(hint: Any) -> Sequence[object]:
    """Return the type variables on which the meaning of a hint may depend."""
    if isinstance(hint, TypeVar):
        return [hint]
    variables: object = getattr(hint, "__parameters__", ())
    return typing.cast("Sequence[object]", variables) if type(variables) is tuple else ()


def _bind(variables: Sequence[object], items: list[_Item]) -> Iterator[tuple[object, tuple[_Item, ...]]]:
    """Pair type variables with their arguments. A `TypeVarTuple` takes those that the others leave over."""
    groups: list[tuple[_Item, ...]] = [(item,) for item in items]
    for at, variable in enumerate(variables):
        if isinstance(variable, TypeVarTuple):
            end = max(at, len(items) - (len(variables) - at - 1))
            groups[at:end] = [tuple(items[at:end])]
    for variable, group in zip(variables, groups, strict=False):
        if not isinstance(variable, TypeVarTuple) and any(item.is_repeated for item in group):
            return  # it has taken a part of `*tuple[T, ...]`, so the other positions are unknown
        yield variable, group


def _is_required(hint: object, *, is_by_default: bool) -> bool:
    """Return whether a `TypedDict` needs a key. The class itself overlooks a qualifier that is in quotes."""
    while (origin := typing.get_origin(hint)) in _WRAPPERS:
        if origin in (typing.Required, typing.NotRequired):
            return origin is typing.Required
        hint = typing.get_args(hint)[0]
    return is_by_default


def _union(members: list[Matcher]) -> Matcher:
    if ANY in members:
        return ANY
    return members[0] if len(members) == 1 else UnionMatcher(members)


def _is_nominal(cls: type) -> bool:
    """Return whether a class restricts values, and type checkers accept only its instances."""
    return not (
        cls in (object, Hashable)  # checkers take every dataclass for hashable
        or cls.__module__ == "typing"  # only the stubs derive files from `IO`
        or typing.is_protocol(cls)
        or hasattr(cls, "__get__")  # a field that is annotated with a descriptor holds what that returns
        or hasattr(cls, "__get_pydantic_core_schema__")  # to a checker, `EmailStr` is an alias of str
    )


def _is_instance(cls: type, value: object) -> bool:
    """Like `isinstance`, but also accept an instance of the class from before or after a module's reload."""
    names = ((base.__module__, base.__qualname__) for base in type(value).__mro__)
    try:
        return (cls.__module__, cls.__qualname__) in names or isinstance(value, cls)
    except TypeError:  # the class cannot be checked at run time
        return True


def _name_of(hint: object) -> str:
    """Return a hint as a program would write it, without the names of modules."""
    text = inspect.formatannotation(hint)
    return clipped(text if "Literal[" in text else re.sub(r"(?:[\w<>]+\.)+(?=\w)", "", text))
