"""`Application`: the user's function that prepares a node or a worker, found by its name `module:function`."""

from __future__ import annotations

import inspect
import os
import re
import sys
import traceback
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, Final, NamedTuple, cast

from casty.cli.console import complain
from casty.cli.exit_status import EXIT_APPLICATION

OPTIONS: Final = "casty_options"
"""The name of the module's dict with more keywords for the system or the client."""


class SetupError(Exception):
    """The application's own code has raised. The cause has its traceback."""

    def report(self, command: str) -> int:
        """Prints the traceback, without the frames that only load and call the application. Returns the exit
        status."""
        shown = traceback.TracebackException.from_exception(self.__cause__ or self)
        shown.stack[:] = [
            frame for frame in shown.stack if frame.filename != __file__ and "importlib" not in frame.filename
        ]
        complain(f"{''.join(shown.format())}casty {command}: {self}")
        return EXIT_APPLICATION


def checked_name(name: str) -> str:
    """The same text. Raises ValueError unless it has the form `module:function`."""
    if not re.fullmatch(r"\w+(\.\w+)*:\w+", name) or name.partition(":")[0].endswith(".py"):
        raise ValueError(f"an application is module:function, such as shop:setup for shop.py, not {name!r:.80}")
    return name


class Application(NamedTuple):
    name: str
    setup: Callable[[Any], object]
    options: Mapping[str, Any]

    async def prepare(self, argument: object, what: str) -> None:
        """Calls the function of a "node" or a "worker". Raises SetupError."""
        try:
            if inspect.isawaitable(done := self.setup(argument)):
                await done
        except (Exception, SystemExit) as error:
            raise SetupError(f"{self.name} has failed, so the {what} does not start") from error


def is_inside_setup() -> bool:
    """For a signal handler: whether it has interrupted the application's function, which may block the loop."""
    frames = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_code is Application.prepare.__code__ for frame, _ in frames)


def load(name: str, argument: str) -> Application:
    """Imports the module, also from the working directory. Raises ValueError if the name leads to no function
    with one parameter, and SetupError if the import fails. `argument` is what the errors call it."""
    module_name, _, function = name.partition(":")
    sys.path.insert(0, os.getcwd())
    try:
        module = import_module(module_name)
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{module_name}.".startswith(f"{error.name}."):
            raise ValueError(f"there is no module {module_name!r} in {os.getcwd()}, or installed") from None
        raise SetupError(f"the import of {module_name!r} has failed") from error
    setup, options = getattr(module, function, None), getattr(module, OPTIONS, {})
    if not callable(setup):
        raise ValueError(f"{module.__file__} has no function {function!r}")
    try:
        inspect.signature(setup).bind(None)
    except TypeError:
        raise ValueError(
            f"{name} must take one argument, the {argument}, not {inspect.signature(setup)}"
        ) from None
    if inspect.isgeneratorfunction(plain := inspect.unwrap(setup)) or inspect.isasyncgenfunction(plain):
        hint = "; open and close resources in on_start and on_stop of an actor" if argument == "system" else ""
        raise ValueError(f"{name} must not yield{hint}")
    if not isinstance(options, dict):
        raise ValueError(f"{OPTIONS} in {module.__file__} must be a dict, not {type(options).__name__}")
    return Application(name, setup, cast("dict[str, Any]", options))
