"""`Failures` counts and traces each failure of a replicated actor's message, query or timer (ACTOR-93).

A part reports a failure when it makes the response or the dead letter, and not where the error is raised. So
each failure counts once, whatever its cause. A message that waits or is repeated has not failed yet.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextvars import Context
from typing import Final

from casty.base.exceptions import line_of
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.network.node import Node
from casty.replicated.execution.invocation import Environment
from casty.replicated.protocol.context import restore_context
from casty.replicated.protocol.replies import error_text
from casty.replicated.protocol.requests import FAILED, Response

logger = logger_of(__name__)

CAUSES: Final[Mapping[str, str]] = {
    "ActorNotFoundError": "unknown_name",
    "CursorExpiredError": "cursor_expired",
    "DiskFullError": "disk_full",
    "IdempotencyKeyReusedError": "key_reused",
    "MessageTooLargeError": "too_large",
    "NotPermittedError": "not_permitted",
    "OverloadedError": "overloaded",
    "ResultLostError": "result_lost",
    "SetAside": "set_aside",
    "StoreFullError": "store_full",
    "TimeLimitExceeded": "time_limit",
    "UnhandledMessage": "unhandled_message",
    "UnreadableMessage": "unreadable_message",
    "UnreadableState": "unreadable_state",
}
"""The label for each type of error. All others share one, because a message may choose the type."""

OTHER_CAUSE: Final = "exception"


class Failures:
    """The failures on one node."""

    def __init__(self, node: Node, environment: Environment) -> None:
        self.counts = Counter[tuple[type | None, str]]()
        """By class and cause. The class is None for an unknown name, and for Casty's own actors."""
        self._node = node
        self._environment = environment
        self._log = LimitedLogger(logger, node.log_limiter)

    def check(self, address: str, response: Response, context: bytes | None) -> Response:
        """Reports the response if it is a failure, and returns it."""
        if response.status == FAILED:
            self.report(address, error_text(response), context)
        return response

    def report(self, address: str, error: str, context: bytes | None) -> None:
        """Reports a failure with the context variables of its message. `error` is like `error_text`."""
        variables = Context()
        restore_context(variables, self._environment.tracing, self._environment.replies, context)
        variables.run(self.report_here, address, error)

    def report_here(self, address: str, error: str) -> None:
        """The same with the caller's context variables."""
        actor_class = self._environment.classes.get(address.partition("/")[0])
        kind, _, text = error.partition(": ")
        self.counts[None if actor_class is None else actor_class.kind, CAUSES.get(kind, OTHER_CAUSE)] += 1
        if actor_class is not None and (meter := self._node.registry.meter) is not None:
            totals = meter.totals[actor_class.kind]
            totals.failures += 1
        if (tracing := self._environment.tracing) is not None:
            try:
                tracing.failed(address, kind, text, is_declared=actor_class is not None)
            except Exception as problem:  # a trace must never cost a message
                self._log.error(f"a failure was not traced: {line_of(problem)}", key=("trace",), actor=address)
