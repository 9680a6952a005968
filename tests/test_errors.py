"""Copying and pickling of Casty's public exceptions, and of an application's own errors."""

import copy
import errno
import importlib
import inspect
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self

import pytest

from casty import ApplicationError, CastyError

MODULES = ["casty", "casty.errors", "casty.testing", "casty.workflow"]
ARGUMENTS: dict[str, tuple[object, ...]] = {
    "ActorFailedError": ("KeyError", "tea", "n1", "shop/1", "Buy"),
    "JobFailedError": ("charge", "17", ApplicationError("declined"), True),
    "ProtocolError": ("MALFORMED", "PAYLOAD-1", "not a map"),
    "Retry": (1.5,),
}
"""Arguments for the constructors that do not take a single string."""


class FormattedError(ApplicationError):
    def __init__(self, item: str) -> None:
        super().__init__(f"{item} is sold out")


class KeywordError(ApplicationError):
    def __new__(cls, *, item: str) -> Self:
        return super().__new__(cls)

    def __init__(self, *, item: str) -> None:
        self.item = item


@dataclass(slots=True, kw_only=True)
class SlotsError(ApplicationError):
    items: list[str]


class MissingFileError(OSError, ApplicationError):
    def __init__(self, path: str) -> None:
        super().__init__(errno.ENOENT, "not found", path)


class LateError(ApplicationError, TimeoutError):
    pass


def public_errors() -> list[BaseException]:
    """Return an instance of each public exception class."""
    classes = {
        name: value
        for module in MODULES
        for name, value in inspect.getmembers(importlib.import_module(module))
        if not name.startswith("_") and isinstance(value, type) and issubclass(value, BaseException)
    }
    assert ARGUMENTS.keys() <= classes.keys()
    return [cls(*ARGUMENTS.get(name, ("text",))) for name, cls in classes.items()]


def through_pickle(error: BaseException) -> Any:
    return pickle.loads(pickle.dumps(error))


def describe(error: BaseException) -> tuple[object, ...]:
    """Return what a copy must preserve. Attributes are compared as text, because errors have no equality."""
    attributes = {name: repr(value) for name, value in vars(error).items()}
    return type(error), error.args, str(error), repr(error), attributes


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, through_pickle])
def test_errors_survive_copying(duplicate: Callable[[BaseException], BaseException]) -> None:
    application_errors = [
        FormattedError("tea"),
        KeywordError(item="tea"),
        SlotsError(items=["tea"]),
        MissingFileError("menu.txt"),
        LateError("too late"),
    ]
    for error in [*public_errors(), *application_errors]:
        assert describe(duplicate(error)) == describe(error)
        error.add_note("while ordering")
        if isinstance(error, CastyError):
            error.effect = "maybe" if error.effect == "no" else "no"
        assert describe(duplicate(error)) == describe(error)


def test_deep_copy_of_an_application_error_shares_no_values() -> None:
    items = ["tea"]
    in_args, in_slot = copy.deepcopy((ApplicationError(items), SlotsError(items=items)))
    items.clear()
    assert in_args.args == (["tea"],)
    assert in_slot.items == ["tea"]


def test_application_error_can_define_how_it_is_copied() -> None:
    class RedactedError(ApplicationError):
        def __reduce__(self) -> tuple[Any, ...]:
            return FormattedError, ("an item",)

    assert str(copy.copy(RedactedError("tea"))) == "an item is sold out"
