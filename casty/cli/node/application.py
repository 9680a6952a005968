"""`Application`: the user's function that prepares a node, found by its name `module:function`."""

from __future__ import annotations

import inspect
import os
import re
import sys
import traceback
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, Final, NamedTuple, cast

from casty.cluster.system import DistributedActorSystem

OPTIONS: Final = "casty_options"
"""The name of the module's dict with more keywords for the system."""


class ApplicationError(Exception):
    """The application's own code has raised. The cause has its traceback."""

    def user_traceback(self) -> str:
        """The traceback of the cause, without the frames that only load and call the application."""
        shown = traceback.TracebackException.from_exception(self.__cause__ or self)
        shown.stack[:] = [
            frame for frame in shown.stack if frame.filename != __file__ and "importlib" not in frame.filename
        ]
        return "".join(shown.format())


def checked_name(name: str) -> str:
    """The same text. Raises ValueError unless it has the form `module:function`."""
    if not re.fullmatch(r"\w+(\.\w+)*:\w+", name) or name.partition(":")[0].endswith(".py"):
        raise ValueError(f"an application is module:function, such as shop:setup for shop.py, not {name!r:.80}")
    return name


class Application(NamedTuple):
    name: str
    setup: Callable[[DistributedActorSystem], object]
    options: Mapping[str, Any]

    async def prepare(self, system: DistributedActorSystem) -> None:
        """Calls the function. Raises ApplicationError."""
        try:
            if inspect.isawaitable(done := self.setup(system)):
                await done
        except (Exception, SystemExit) as error:
            raise ApplicationError(f"{self.name} has failed, so the node does not start") from error


def is_inside_setup() -> bool:
    """For a signal handler: whether it has interrupted the application's function, which may block the loop."""
    frames = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_code is Application.prepare.__code__ for frame, _ in frames)


def load(name: str) -> Application:
    """Imports the module, also from the working directory. Raises ValueError if the name leads to no function
    for one system, and ApplicationError if the import fails."""
    module_name, _, function = name.partition(":")
    sys.path.insert(0, os.getcwd())
    try:
        module = import_module(module_name)
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{module_name}.".startswith(f"{error.name}."):
            raise ValueError(f"there is no module {module_name!r} in {os.getcwd()}, or installed") from None
        raise ApplicationError(f"the import of {module_name!r} has failed") from error
    setup, options = getattr(module, function, None), getattr(module, OPTIONS, {})
    if not callable(setup):
        raise ValueError(f"{module.__file__} has no function {function!r}")
    try:
        inspect.signature(setup).bind(None)
    except TypeError:
        raise ValueError(f"{name} must take one argument, the system, not {inspect.signature(setup)}") from None
    if inspect.isgeneratorfunction(plain := inspect.unwrap(setup)) or inspect.isasyncgenfunction(plain):
        raise ValueError(f"{name} must not yield; open and close resources in on_start and on_stop of an actor")
    if not isinstance(options, dict):
        raise ValueError(f"{OPTIONS} in {module.__file__} must be a dict, not {type(options).__name__}")
    return Application(name, setup, cast("dict[str, Any]", options))
