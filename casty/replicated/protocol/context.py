"""Encodes and restores the context variables that propagate with a message, timer or job."""

from __future__ import annotations

from contextvars import Context
from typing import Any

from casty.base.logs import logger_of
from casty.errors import SerializationError
from casty.runtime.tracing import Tracing
from casty.serialization.value_codec import ValueCodec

logger = logger_of(__name__)


def encode_context(tracing: Tracing | None, codec: ValueCodec) -> bytes | None:
    """Encode the propagated context, or return None if it is empty. Unserializable variables are skipped."""
    if tracing is None:
        return None
    headers = tracing.headers()
    if not headers:
        return None
    for name, value in list(headers.items()):
        try:
            codec.encode(value)
        except SerializationError as error:
            logger.debug("context variable %s cannot be serialized and is not propagated: %s", name, error)
            del headers[name]
    return codec.encode(headers)


def restore_context(variables: Context, tracing: Tracing | None, codec: ValueCodec, data: bytes | None) -> None:
    """Decode a result of `encode_context`, and set its context variables in `variables`."""
    if data is None or tracing is None:
        return
    try:
        headers: Any = codec.decode(data)
        for variable in tracing.variables:
            if variable.name in headers:
                variables.run(variable.set, headers[variable.name])
    except (SerializationError, TypeError) as error:  # a tracing problem must not fail the message
        logger.debug("ignoring a message's propagated context, which cannot be decoded: %s", error)
