"""OpenTelemetry tracing. To enable it, pass `interceptor=casty.otel.Spans()` to each system and client.

Span names, kinds and attributes follow OpenTelemetry's semantic conventions for messaging.
"""

from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, Final, cast

from casty import __version__
from casty.actor import ActorRef, Operation
from casty.base.addresses import split_address
from casty.base.exceptions import message_of, safe_exception
from casty.runtime.tracing import Instrumentation

try:
    from opentelemetry import context, propagate, trace
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "casty.otel requires OpenTelemetry; run `pip install opentelemetry-api`", name=error.name
    ) from error

__all__ = ["Spans"]

_headers: Final = ContextVar[object]("opentelemetry")
"""The headers of the current span, such as `traceparent`. Another node may send any value here."""

type _Values = dict[str, str | bool]


class Spans(Instrumentation):
    """An interceptor that creates a span for each `send`, `ask`, `receive`, enqueued job and job attempt.

    A message that fails in a replicated actor also gets a span. The trace context is propagated with each
    message using the global propagator, which defaults to W3C Trace Context. Systems can share an instance.

    Args:
        tracer_provider: The provider that records the spans. Defaults to the global one.

    Example:
        >>> from casty import ActorSystem
        >>> from casty.otel import Spans
        >>> system = ActorSystem(interceptor=Spans())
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
            head = ""
            attributes["messaging.destination.anonymous"] = True
        elif key:  # span names must have low cardinality
            head = attributes["messaging.destination.template"] = f"{head}/{{key}}"
        if ref.node_id is not None:
            attributes["casty.destination.node"] = ref.node_id
        if operation in ("enqueue", "work"):
            head = type(message).__qualname__
        if operation in ("receive", "work"):
            return self._span("process", head, trace.SpanKind.CONSUMER, attributes, _sender())
        return self._span(operation, head, trace.SpanKind.PRODUCER, attributes, context.get_current())

    def failed(self, address: str, kind: str, text: str, *, is_declared: bool) -> None:
        """Record a `fail` span for a message that failed in a replicated actor.

        :meta private:
        """
        name, key = split_address(address)
        if not is_declared:
            target = ""  # clients could otherwise create any number of span names
        elif key:
            target = f"{name}/{{key}}"
        else:
            target = name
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
        current = trace.set_span_in_context(span, parent)
        headers: dict[str, str] = {}
        propagate.inject(headers, current)
        attached = context.attach(current)
        token = _headers.set(headers)
        is_destroyed = False
        try:
            yield
        except GeneratorExit:  # the task is destroyed: this runs in another context, where no token is valid
            is_destroyed = True
            raise
        except Exception as error:
            span.record_exception(safe_exception(error))
            span.set_attribute("error.type", type(error).__qualname__)
            span.set_status(trace.StatusCode.ERROR, message_of(error))
            raise
        finally:
            if not is_destroyed:
                _headers.reset(token)
                context.detach(attached)
                span.end()


def _sender() -> context.Context:
    """Return the trace context sent with the current message, or an empty one to start a new trace."""
    sent = _headers.get(None)
    pairs = cast("dict[object, object]", sent).items() if isinstance(sent, dict) else ()
    headers = {name: value for name, value in pairs if isinstance(name, str) and isinstance(value, str)}
    return propagate.extract(headers, context.Context())
