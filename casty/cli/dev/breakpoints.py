"""Disables `breakpoint()` in the subprocesses that `casty dev` starts, since they have no terminal."""

import os
import sys
import traceback

_reported: set[str] = set()


def environment() -> dict[str, str]:
    """Return the environment variables that make `breakpoint()` call `skip` in a subprocess."""
    if os.environ.get("PYTHONBREAKPOINT") == "0":
        return {}
    return {"PYTHONBREAKPOINT": f"{__name__}.{skip.__name__}"}


def skip(*_args: object, **_kwargs: object) -> None:
    """Skip a `breakpoint()` call, explaining why once per call site."""
    caller = traceback.extract_stack(limit=2)[0]
    location = f"{caller.filename}:{caller.lineno}"
    if location not in _reported:
        _reported.add(location)
        print(
            f"skipped breakpoint() at {location}\n"
            "this node has no terminal; to debug, run casty dev with --nodes 1",
            file=sys.stderr,
        )
