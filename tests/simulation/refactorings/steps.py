"""The behavior of the generated actors. Each message's number `n` selects a handler in `STEPS`."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from casty import Query, ReplicatedContext

STEPS: dict[int, Callable[[Any, Any, ReplicatedContext[Any]], Any]] = {}


@dataclass(frozen=True)
class Look(Query[None]):
    """A query that runs the handler `STEPS[n]`."""

    n: int


class Stepper:
    """A mixin that dispatches each message, or each job result, to its handler in `STEPS`."""

    async def receive(self, msg: Any, ctx: ReplicatedContext[Any]) -> None:
        await STEPS[getattr(msg, "job", msg).n](self, msg, ctx)
