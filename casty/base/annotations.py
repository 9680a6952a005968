"""Reads signatures and annotations, which may use names that exist only for type checkers.

Evaluating an annotation runs the user's code, and raises `NameError` if a name was imported under
`TYPE_CHECKING`. Even `inspect.signature` evaluates annotations. The rest of the
library therefore reads them through this module, and ruff bans the underlying calls elsewhere.
"""

import ast
import builtins
import inspect
import sys
import typing
from annotationlib import Format, get_annotations  # noqa: TID251
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, ForwardRef, TypeAliasType, TypeGuard, TypeVar

type _Scope = dict[str, Any]


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a callable's signature. Raise TypeError or ValueError if it has none."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)  # noqa: TID251


def annotations_of(owner: Callable[..., object]) -> dict[str, Any]:
    """Return the annotations of a function or a class, without its bases. Some may be unevaluated."""
    return get_annotations(owner, format=Format.FORWARDREF)


def _as_written(owner: Callable[..., object]) -> dict[str, Any]:
    # A forward reference to `Missing[Item]` has already replaced the name `Item` with a placeholder.
    return get_annotations(owner, format=Format.STRING)


def hints_of(owner: Callable[..., object]) -> dict[str, object]:
    """Return the type hints of a function, or of a class and its bases, by name.

    An annotation that cannot be resolved is omitted, and does not affect the others.
    """
    with suppress(Exception):
        return typing.get_type_hints(owner)  # noqa: TID251
    hints: dict[str, object] = {}
    for definition in _definitions(owner):
        scope = _scope_of(definition)
        for name, annotation in annotations_of(definition).items():
            try:
                hints[name] = _resolve(annotation, scope)
            except Exception:
                hints.pop(name, None)  # the annotation of a base class no longer applies
    return hints


def partial_hints_of(owner: Callable[..., object]) -> dict[str, list[object]]:
    """Return the resolvable parts of each annotation of a function, or of a class and its bases, by name.

    For example, `Sequence[Item]` gives `[Item]` if `Sequence` is imported only under `TYPE_CHECKING`.
    An annotation that can be resolved completely is its own only part.
    """
    hints = hints_of(owner)
    parts: dict[str, list[object]] = {}
    for definition in _definitions(owner):
        for name in annotations_of(definition):
            if name in hints:
                parts[name] = [hints[name]]
            else:
                parts[name] = list(_resolvable_parts(_as_written(definition)[name], _scope_of(definition)))
    return parts


def qualified_hints_of(typed_dict: type) -> dict[str, object]:
    """Return the resolvable type hints of a `TypedDict`, with their qualifiers, such as `NotRequired`."""
    hints: dict[str, object] = {}
    scope = _scope_of(typed_dict)
    for name, annotation in annotations_of(typed_dict).items():
        with suppress(Exception):
            # For a quoted annotation of a `TypedDict`, Python replaces the globals, but keeps the locals.
            hints[name] = _resolve(annotation, scope, scope, include_extras=True)
    return hints


def resolve_in_module(module: str, annotation: object) -> object:
    """Resolve an annotation with the globals of a module. Return it unchanged if that is impossible."""
    try:
        return _resolve(annotation, dict(vars(sys.modules[module])))
    except Exception:
        return annotation


def resolve_in(cls: type, annotation: object) -> object:
    """Resolve an annotation of `cls` or of one of its bases. Return it unchanged if that is impossible."""
    # These contain no forward reference. `isinstance` would trigger the import behind a lazy proxy.
    if issubclass(type(annotation), (type, TypeVar)):
        return annotation
    scope: _Scope = {}
    for definition in _definitions(cls):
        scope |= _scope_of(definition)
    try:
        return _resolve(annotation, scope)
    except Exception:
        return annotation


def is_type_alias(hint: object) -> TypeGuard[TypeAliasType]:
    """Return whether `hint` is a type alias, either from a `type` statement or from `typing_extensions`."""
    return isinstance(hint, (TypeAliasType, _newest_typing().TypeAliasType))


def is_typeddict(hint: object) -> bool:
    """Return whether `hint` is a `TypedDict` class, either from `typing` or from `typing_extensions`."""
    return bool(_newest_typing().is_typeddict(hint))


def _newest_typing() -> Any:
    """Return `typing_extensions` if the program has imported a recent version of it, and otherwise `typing`.

    Libraries use its `TypedDict` and `TypeAliasType`, which `typing` does not recognize.
    """
    backport = sys.modules.get("typing_extensions")
    return backport if hasattr(backport, "TypeAliasType") else typing


def value_of(alias: TypeAliasType) -> object:
    """Return the target of a type alias, or None if it cannot be resolved."""
    try:
        return alias.__value__
    except Exception:
        return None


def resolve_alias(alias: TypeAliasType) -> object:
    """Return the target of a type alias like `value_of`, but with any quoted names resolved, if possible."""
    return resolve_in_module(alias.__module__ or "", value_of(alias))


def bounds_of(variable: TypeVar) -> tuple[object, ...]:
    """Return a type variable's constraints or its bound, or nothing if it has none that can be resolved."""
    try:
        if variable.__bound__ is None:
            return variable.__constraints__
        return (variable.__bound__,)
    except Exception:
        return ()


def _definitions(owner: Callable[..., object]) -> list[Callable[..., object]]:
    """Return a class and all its bases, base classes first, or a list of just `owner` if it is a function."""
    if isinstance(owner, type):
        return list(reversed(owner.__mro__))
    return [owner]


def _scope_of(definition: Any) -> _Scope:
    """Return the names that the annotations of a class or function can use."""
    scope: _Scope = {}
    if inspect.isclass(definition):
        for name, value in vars(definition).items():
            # A field or method named `list` must not hide the built-in class.
            if inspect.isclass(value) or not hasattr(builtins, name):
                scope[name] = value
        scope |= getattr(sys.modules.get(definition.__module__), "__dict__", {})
    else:
        scope |= getattr(inspect.unwrap(definition), "__globals__", {})
    for parameter in getattr(definition, "__type_params__", ()):
        scope[parameter.__name__] = parameter
    return scope


def _resolve(
    annotation: object, scope: _Scope, local: _Scope | None = None, *, include_extras: bool = False
) -> object:
    """Evaluate one annotation, including the forward references inside it. This can raise any exception."""
    holder = type("Holder", (), {"__annotations__": {"value": annotation}})  # only a class allows `ClassVar`
    return typing.get_type_hints(holder, scope, local or {}, include_extras=include_extras)["value"]  # noqa: TID251


def _resolvable_parts(annotation: object, scope: _Scope) -> Iterator[object]:
    """Yield an annotation if it can be resolved, or else its largest components that can."""
    try:
        hint = _resolve(annotation, scope)
    except Exception:
        for component in _components(annotation):
            yield from _resolvable_parts(component, scope)
    else:
        yield hint


def _components(annotation: object) -> list[object]:
    """Split a generic type or a union into its parts, as `list[int]` into `[list, int]`.

    The parts of a string annotation are strings. An annotation without parts gives an empty list.
    """
    if isinstance(annotation, ForwardRef):
        return [annotation.__forward_arg__]
    if (origin := typing.get_origin(annotation)) is not None:
        return [origin, *typing.get_args(annotation)]
    if not isinstance(annotation, str):
        return []
    try:
        expression = ast.parse(annotation, mode="eval").body
    except SyntaxError, ValueError:
        return []
    match expression:
        case ast.Constant(value=str() as quoted):
            return [quoted]
        case ast.Subscript(value=generic, slice=ast.Tuple(elts=arguments)):
            children = [generic, *arguments]
        case ast.Subscript(value=left, slice=right) | ast.BinOp(left=left, right=right):
            children = [left, right]
        case _:
            return []
    return [ast.unparse(child) for child in children]
