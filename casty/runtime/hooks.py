"""The hooks that an actor class may define, and how `on_error` and `on_stop` are called."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any, cast

from casty.actor import Actor, Context
from casty.base.exceptions import EXIT_EXCEPTIONS, for_actor, is_cancelled, line_of, safe_exception, text_of

HOOKS: dict[str, tuple[str, ...]] = {
    "receive": ("msg", "ctx"),
    "on_start": (),
    "on_stop": (),
    "on_error": ("exc",),
    "on_child_stopped": ("child", "exc"),
    "on_terminated": ("event",),
}
"""The hooks that an actor class may define, with their parameters."""


async def call_on_error(actor: Actor[Any], exc: BaseException) -> bool:
    """Calls `on_error`, sync or async, and returns whether the actor continues. Raises what the hook raises."""
    goes_on = actor.on_error(for_actor(exc))
    return bool(await goes_on if inspect.isawaitable(goes_on) else goes_on)


async def call_on_stop(actor: Actor[Any]) -> None:
    """Calls `on_stop`. Raises what it raises, and TimeoutError after `stop_timeout` seconds."""
    limit = asyncio.timeout(actor.stop_timeout)
    try:
        async with limit:
            await actor.on_stop()
    except BaseException as raised:
        exc = safe_exception(raised)
        error = explained(exc, actor.on_stop)
        if error is not raised:
            raise error from exc
        if not limit.expired() or is_cancelled(error) or isinstance(error, (GeneratorExit, *EXIT_EXCEPTIONS)):
            raise
        raise _too_long(actor) from exc
    if limit.expired():  # the hook suppressed the cancellation and returned
        raise _too_long(actor)


def _too_long(actor: Actor[Any]) -> TimeoutError:
    return TimeoutError(f"it took more than {actor.stop_timeout:g} s")


def form_of(hook: str) -> str:
    """The correct first line of the hook, for error texts."""
    return f"{'' if hook == 'on_error' else 'async '}def {hook}({', '.join(('self', *HOOKS.get(hook, ())))})"


def explained(exc: BaseException, hook: Callable[..., object]) -> BaseException:
    """`exc`, or a clearer TypeError if the hook is not async and its result was awaited."""
    trace = exc.__traceback__
    was_raised_here = trace is not None and trace.tb_next is None
    if not isinstance(exc, TypeError) or not was_raised_here or inspect.iscoroutinefunction(hook):
        return exc
    name = getattr(hook, "__name__", "receive")
    better = TypeError(f"{text_of(exc)}: {line_of(hook)} is not async; write `{form_of(name)}`")
    better.__cause__ = exc
    return better


class _Ended(Actor[Any]):
    def __init__(self) -> None:
        self.context = cast("Context[Any]", None)  # it gets no message

    async def receive(self, msg: Any, ctx: Any) -> None: ...


ENDED = _Ended()
"""Stands for an actor's object that has ended, until another one takes its place."""
