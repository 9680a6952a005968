"""The code of the generated actors. Each message has a number `n`, and the run says what to do for it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from casty import Query, ReplicatedContext

STEPS: dict[int, Callable[[Any, Any, ReplicatedContext[Any]], Any]] = {}


@dataclass(frozen=True)
class Look(Query[None]):
    n: int


class Stepper:
    async def receive(self, msg: Any, ctx: ReplicatedContext[Any]) -> None:
        await STEPS[getattr(msg, "job", msg).n](self, msg, ctx)
