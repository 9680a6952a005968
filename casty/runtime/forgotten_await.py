"""Detects the coroutines that a replicated actor's `receive` drops without awaiting them (ACTOR-41).

Python issues a warning when it frees a coroutine that never started. A warnings filter turns that warning into
an exception. A finalizer cannot raise, so Python passes the exception to `sys.unraisablehook`. Our hook records
it if `receive` dropped the coroutine, and otherwise issues the warning again, under the program's own filters.
"""

import gc
import re
import sys
import warnings
from typing import Any, Final

from casty.runtime.no_await import record_dropped_coroutine

# A warning that the hook issues again has a period added, so that it does not match a second time.
_NEVER_AWAITED: Final = re.compile(r"coroutine '(.*)' was never awaited(?!\.)", re.IGNORECASE)

_FILTER: Final = ("error", _NEVER_AWAITED, RuntimeWarning, None, 0)

# With this option, `warnings.filters` need not be the list that is in effect.
_HAS_CONTEXT_FILTERS: Final = bool(getattr(sys.flags, "context_aware_warnings", False))

# The last key is the garbage collector's current phase, "start" or "stop".
_gc_phases: Final[dict[str, Any]] = {"stop": None}


def detect_forgotten_awaits() -> None:
    """Install the warnings filter and the hooks, unless they are in effect already.

    Call this before every `receive`, because the program may have replaced them since the last one. For
    example, pytest resets the filters for each test.
    """
    if not isinstance(sys.unraisablehook, _UnraisableHook):  # noqa: TID251
        sys.unraisablehook = _UnraisableHook()  # noqa: TID251
    # Adding a filter makes Python forget which warnings it has shown, so do it only when necessary.
    if _HAS_CONTEXT_FILTERS or not warnings.filters or warnings.filters[0] != _FILTER:  # noqa: TID251
        warnings.filterwarnings("error", _NEVER_AWAITED.pattern, RuntimeWarning)  # noqa: TID251
    if _gc_phases.pop not in gc.callbacks:  # noqa: TID251
        # These two move the new phase to the end. A callback written in Python would run signal handlers,
        # and the collector would then swallow their KeyboardInterrupt.
        gc.callbacks.extend([_gc_phases.pop, _gc_phases.__setitem__])  # noqa: TID251


class _UnraisableHook:
    """A `sys.unraisablehook` that handles unawaited coroutines, and passes all else to the previous hook."""

    def __init__(self) -> None:
        self._previous = sys.unraisablehook  # noqa: TID251

    def __call__(self, event: sys.UnraisableHookArgs) -> None:
        text = str(event.exc_value) if event.exc_type is RuntimeWarning else ""
        match = _NEVER_AWAITED.match(text)
        if match is None:
            self._previous(event)
            return
        # The collector may interrupt `receive` to free coroutines from anywhere in the program.
        is_collecting = list(_gc_phases)[-1] == "start"
        if not is_collecting and record_dropped_coroutine(match[1]):
            return
        try:
            warnings.warn(f"{match[0]}.{text[match.end() :]}", RuntimeWarning, stacklevel=2)
        except RuntimeWarning:  # the program's own filters make it an error
            self._previous(event)
