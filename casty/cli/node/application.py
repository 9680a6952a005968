"""Load and call the user's setup function, given as `module:function`."""

import inspect
import os
import re
import sys
import traceback
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, Final, NamedTuple, cast

from casty.base.annotations import signature_of
from casty.cli.console import complain
from casty.cli.exit_status import EXIT_APPLICATION

OPTIONS: Final = "casty_options"
"""Name of the optional dict in the user's module that holds extra arguments for the system or client."""


class SetupError(Exception):
    """The application raised an exception during import or setup. `__cause__` holds the original."""

    def report(self, command: str) -> int:
        """Print the application's traceback without Casty's loader frames, and return the exit status."""
        shown = traceback.TracebackException.from_exception(self.__cause__ or self)
        shown.stack[:] = [
            frame for frame in shown.stack if frame.filename != __file__ and "importlib" not in frame.filename
        ]
        complain(f"{''.join(shown.format())}casty {command}: {self}")
        return EXIT_APPLICATION


def checked_name(name: str) -> str:
    """Return `name` if it has the form `module:function`, and raise ValueError otherwise."""
    if not re.fullmatch(r"\w+(\.\w+)*:\w+", name) or name.partition(":")[0].endswith(".py"):
        raise ValueError(f"APP must be module:function, such as shop:setup for shop.py, not {name!r:.80}")
    return name


class Application(NamedTuple):
    name: str
    setup: Callable[[Any], object]
    options: Mapping[str, Any]

    async def prepare(self, argument: object, what: str) -> None:
        """Call the application's setup function, and raise SetupError if it fails.

        The `what` argument, "node" or "worker", is used in the error message.
        """
        try:
            if inspect.isawaitable(done := self.setup(argument)):
                await done
        except (Exception, SystemExit) as error:
            raise SetupError(f"{self.name} failed, so the {what} cannot start") from error


def is_inside_setup() -> bool:
    """Return whether a signal interrupted the application's setup function. Call this from a signal handler."""
    frames = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_code is Application.prepare.__code__ for frame, _ in frames)


def load(name: str, argument: str) -> Application:
    """Import the setup function named by `module:function`, searching the working directory first.

    Raise ValueError if the name does not refer to a function with one parameter; `argument` is the
    parameter name to show in that error. Raise SetupError if importing the module raises an exception.
    """
    module_name, _, function = name.partition(":")
    sys.path.insert(0, os.getcwd())
    try:
        module = import_module(module_name)
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{module_name}.".startswith(f"{error.name}."):
            raise ValueError(f"there is no module {module_name!r} in {os.getcwd()} or on sys.path") from None
        raise SetupError(f"failed to import {module_name!r}") from error
    setup = getattr(module, function, None)
    options = getattr(module, OPTIONS, {})
    if not callable(setup):
        raise ValueError(f"{module.__file__} has no function {function!r}")
    try:
        signature_of(setup).bind(None)
    except TypeError:
        raise ValueError(f"{name} must take one argument, the {argument}, not {signature_of(setup)}") from None
    if inspect.isgeneratorfunction(plain := inspect.unwrap(setup)) or inspect.isasyncgenfunction(plain):
        hint = ""
        if argument == "system":
            hint = "; open and close resources in on_start and on_stop of an actor"
        raise ValueError(f"{name} must not yield{hint}")
    if not isinstance(options, dict):
        raise ValueError(f"{OPTIONS} in {module.__file__} must be a dict, not {type(options).__name__}")
    return Application(name, setup, cast("dict[str, Any]", options))
