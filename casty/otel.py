"""Traces with OpenTelemetry: give each system and client the option `interceptor=casty.otel.Spans()`.

Names, kinds and attributes follow OpenTelemetry's conventions for messaging (docs/operations/tracing.md).
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, Final, cast

from casty import __version__
from casty.actor import ActorRef, Operation
from casty.base.addresses import split_address
from casty.base.exceptions import safe_exception, text_of
from casty.runtime.tracing import Instrumentation

try:
    from opentelemetry import context, propagate, trace
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("casty.otel needs: pip install 'casty[otel]'", name=error.name) from error

__all__ = ["Spans"]

_headers: Final = ContextVar[object]("opentelemetry")
"""The headers of the current span, such as `traceparent`. Another node may send any value here."""

type _Values = dict[str, str | bool]


class Spans(Instrumentation):
    """An interceptor that makes a span for each `send`, `ask` and `receive`, and for each job and attempt.

    Each failure of a replicated actor's message has a span, too.

    The trace context travels with each message, in the format of the global propagator: by default that of the
    W3C. Without `tracer_provider`, the spans go to the global one. Several systems may share one object.
    """

    variables = (_headers,)

    def __init__(self, tracer_provider: trace.TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("casty", __version__, tracer_provider)

    def __call__(self, operation: Operation, ref: ActorRef[Any], message: Any) -> AbstractContextManager[None]:
        attributes: _Values = {
            "messaging.destination.name": ref.address,
            "casty.message.type": type(message).__qualname__,
        }
        head, key = split_address(ref.address)
        if ref.name is None:
            head, attributes["messaging.destination.anonymous"] = "", True
        elif key:  # a span's name must have few values
            head = attributes["messaging.destination.template"] = f"{head}/{{key}}"
        if ref.node_id is not None:
            attributes["casty.destination.node"] = ref.node_id
        if operation in ("enqueue", "work"):
            head = type(message).__qualname__
        if operation in ("receive", "work"):
            return self._span("process", head, trace.SpanKind.CONSUMER, attributes, _sender())
        return self._span(operation, head, trace.SpanKind.PRODUCER, attributes, context.get_current())

    def failed(self, address: str, kind: str, text: str, *, is_declared: bool) -> None:
        """Makes the span `fail`. Not for users."""
        name, key = split_address(address)
        target = (f"{name}/{{key}}" if key else name) if is_declared else ""
        attributes = {"messaging.system": "casty", "messaging.destination.name": address, "error.type": kind}
        span = self._tracer.start_span(f"fail {target}".rstrip(), _sender(), attributes=attributes)
        span.set_status(trace.StatusCode.ERROR, text)
        span.end()

    @contextmanager
    def _span(
        self,
        operation: str,
        target: str,
        kind: trace.SpanKind,
        attributes: _Values,
        parent: context.Context,
    ) -> Generator[None]:
        attributes["messaging.system"] = "casty"
        attributes["messaging.operation.name"] = operation
        attributes["messaging.operation.type"] = "process" if operation == "process" else "send"
        span = self._tracer.start_span(f"{operation} {target}".rstrip(), parent, kind, attributes)
        current, headers = trace.set_span_in_context(span, parent), dict[str, str]()
        propagate.inject(headers, current)
        attached, token, is_destroyed = context.attach(current), _headers.set(headers), False
        try:
            yield
        except GeneratorExit:  # the task is destroyed: this runs in another context, where no token is valid
            is_destroyed = True
            raise
        except Exception as error:
            span.record_exception(safe_exception(error))
            span.set_attribute("error.type", type(error).__qualname__)
            span.set_status(trace.StatusCode.ERROR, text_of(error))
            raise
        finally:
            if not is_destroyed:
                _headers.reset(token)
                context.detach(attached)
                span.end()


def _sender() -> context.Context:
    """The context that came with the message. It is empty if none came, so that a new trace begins."""
    sent = _headers.get(None)
    pairs = cast("dict[object, object]", sent).items() if isinstance(sent, dict) else ()
    headers = {name: value for name, value in pairs if isinstance(name, str) and isinstance(value, str)}
    return propagate.extract(headers, context.Context())
