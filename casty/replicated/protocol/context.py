"""The context variables that travel with a message, a timer or a job, as bytes."""

from __future__ import annotations

from contextvars import Context
from typing import Any

from casty.base.logs import logger_of
from casty.errors import SerializationError
from casty.runtime.tracing import Tracing
from casty.values.value_codec import ValueCodec

logger = logger_of(__name__)


def encode_context(tracing: Tracing | None, codec: ValueCodec) -> bytes | None:
    """The caller's variables that travel; None if there are none. Those that cannot be sent are left out."""
    headers = tracing.headers() if tracing is not None else None
    if not headers:
        return None
    for name, value in list(headers.items()):
        try:
            codec.encode(value)
        except SerializationError as error:
            logger.debug("the context variable %s is left out: %s", name, error)
            del headers[name]
    return codec.encode(headers)


def restore_context(variables: Context, tracing: Tracing | None, codec: ValueCodec, data: bytes | None) -> None:
    """Sets the variables that `encode_context` has saved."""
    if data is None or tracing is None:
        return
    try:
        headers: Any = codec.decode(data)
        for variable in tracing.variables:
            if variable.name in headers:
                variables.run(variable.set, headers[variable.name])
    except (SerializationError, TypeError) as error:  # a trace must never cost a message
        logger.debug("the context of a message is left out: %s", error)
