"""Creates actor objects for `spawn`, and checks that their class can work as an actor."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from types import MemberDescriptorType
from typing import Any, cast

from casty.actor import Actor, Receiver
from casty.base.arguments import checked_timeout
from casty.base.exceptions import line_of, text_of
from casty.errors import ActorStartError
from casty.runtime.hooks import HOOKS, form_of

CHECKED_MAX = 1024
"""How many checked classes are remembered."""

_checked: dict[type, bool] = {}
"""The classes that can work as an actor, and whether a call of them always makes a new object."""

# Writes the slot directly, past frozen dataclasses and past any `__setattr__` or `__getattr__` of the class.
_slot = cast("MemberDescriptorType", Actor.__dict__["context"])
give_context = _slot.__set__
"""Sets the actor's own context."""


def construct(actor: Callable[..., Actor[Any]], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Actor[Any]:
    """Calls the class or function and returns the actor.

    Raises ActorStartError if the call raises, TypeError if the result is not an actor or its class cannot work,
    and ValueError if the object has a context: it was spawned before, or sets its own.
    """
    # Most callers pass a class, and `isinstance` with an ABC costs as much as the rest of this function.
    given = cast(object, actor)
    if not isinstance(given, type) and (isinstance(given, Actor) or not callable(given)):
        raise TypeError(
            f"spawn takes an Actor class or a function that returns one, not {line_of(actor)}; "
            "an object that exists already is spawned by `spawn(lambda: actor)`"
        )
    try:
        instance = actor(*args, **kwargs)
    except Exception as exc:
        raise ActorStartError(f"{line_of(actor)} raised {text_of(exc, repr)}{_hint(exc)}") from exc
    except BaseException as exc:
        if isinstance(exc, (KeyboardInterrupt, SystemExit)):
            raise
        raise ActorStartError(f"{line_of(actor)} raised {text_of(exc, repr)}") from exc
    kind = type(instance)
    if Actor not in kind.__mro__:  # untyped callers may pass anything
        raise TypeError(_no_actor(actor, instance))
    is_new = _checked.get(kind)
    if is_new is None:
        _check(kind)
    # A look at an empty slot takes a tenth of the time of a spawn, so a class that makes new objects is trusted
    # after its first one.
    if not (is_new and kind is actor) and _has_context(instance):
        raise ValueError(f"{line_of(instance)} has a `context` already: it was spawned before, or sets its own")
    if is_new is None:
        if len(_checked) >= CHECKED_MAX:
            _checked.clear()
        _checked[kind] = _makes_new(kind)
    if instance.stop_timeout is not Actor.stop_timeout:
        checked_timeout(instance.stop_timeout, f"{kind.__qualname__}.stop_timeout")
    return instance


def _makes_new(kind: Any) -> bool:
    """Whether a call of the class always makes a new object."""
    return kind.__new__ is object.__new__ and type(kind).__call__ is type.__call__


def _has_context(instance: Actor[Any]) -> bool:
    """Whether the slot is set. Not `hasattr`, because a class may have a `__getattr__`."""
    try:
        _slot.__get__(instance, type(instance))
    except AttributeError:
        return False
    return True


def _check(kind: type[Actor[Any]]) -> None:
    """Raises TypeError if a hook of the class cannot be called as it will be, or if it hides `context`."""
    if inspect.getattr_static(kind, "context") is not _slot:
        raise TypeError(
            f"{kind.__qualname__} defines `context`, which is the actor's own; give it another name"
        )
    for name, parameters in HOOKS.items():
        found: object = inspect.getattr_static(kind, name)
        if found is Actor.__dict__[name]:
            continue
        where = f"{kind.__qualname__}.{name}"
        hook: object = getattr(kind, name)
        if not callable(hook):
            raise TypeError(f"{where} must be a method, not {line_of(hook)}; write `{form_of(name)}`")
        if _has_yield(hook):
            raise TypeError(f"{where} contains `yield`, so it cannot be awaited; write `{form_of(name)}`")
        is_bound = hasattr(type(found), "__get__") and not isinstance(found, (staticmethod, classmethod))
        try:
            signature = inspect.signature(hook)
        except (TypeError, ValueError):
            continue  # a callable without a readable signature
        try:
            signature.bind(*(("self",) if is_bound else ()), *parameters)
        except TypeError as error:
            raise TypeError(
                f"{where} cannot be called with ({', '.join(parameters)}): {error}; write `{form_of(name)}`"
            ) from None


def _has_yield(hook: object) -> bool:
    if inspect.isasyncgenfunction(hook):
        return True
    code = getattr(inspect.unwrap(hook), "__code__", None) if inspect.isgeneratorfunction(hook) else None
    return code is not None and not code.co_flags & inspect.CO_ITERABLE_COROUTINE


def _no_actor(actor: object, instance: object) -> str:
    what = f"spawn takes an Actor class or a function that returns one; {line_of(actor)}"
    if Receiver in type(instance).__mro__:
        return f"{type(instance).__qualname__} is a replicated actor: declare it with replicate(), not spawn()"
    if inspect.iscoroutine(instance):
        instance.close()
        return f"{what} is async: do what it awaits in `on_start`, or before the spawn"
    return f"{what} gave {line_of(instance)}, whose class does not inherit from Actor"


def _hint(exc: Exception) -> str:
    """Advice for the most common mistake in a constructor."""
    if isinstance(exc, AttributeError) and exc.name == "context" and isinstance(exc.obj, Actor):
        return ": `self.context` is there from `on_start` on, not in the constructor"
    return ""
