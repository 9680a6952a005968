"""Rewrites frames for a peer that has not announced tables (spec VALUE-15).

Values are always encoded for Casty's own nodes, with tables and optional fields. Only other implementations
need the plain form, so their connections pay for a second pass, and the encoder needs no second mode.
"""

from casty.base import _protocol as p
from casty.base.addresses import is_reserved
from casty.errors import MessageTooLargeError
from casty.serialization.expansion import plain_form
from casty.serialization.packing import pack
from casty.wire.frames import Frame, FrameDecoder, encode_frame
from casty.wire.schema import Shape

_CONTEXT = Shape("CONTEXT")
_WHY = "for a peer that does not read tables"


def plain_frames(data: bytes, frame_bytes_max: int) -> bytes:
    """Return the plain form of an ACTOR_MSG, ASK_REQ or ASK_RES frame, and of a CONTEXT frame before it.

    The caller must convert the field `error` of an ASK_RES itself, before it builds the frame.

    Raises:
        MessageTooLargeError: The plain form exceeds `frame_bytes_max`, or the limit for a context.
    """
    decoder = FrameDecoder(len(data))
    decoder.receive_data(data)
    *contexts, message = iter(decoder.next_frame, None)
    before = b"".join(_plain_context(context, message.name) for context in contexts)
    try:
        return before + encode_frame(message.type, message.name, plain_form(message.payload), frame_bytes_max)
    except MessageTooLargeError as error:
        raise MessageTooLargeError(f"{_WHY}, the value must be expanded: {error}") from None


def _plain_context(frame: Frame, address: str) -> bytes:
    """Return the plain form of the CONTEXT frame that precedes a message for the actor at `address`."""
    values = plain_form(*_CONTEXT.read(frame.payload))
    if len(values) <= p.CONTEXT_BYTES_MAX:
        return encode_frame(p.CONTEXT, "", pack({"values": values}))
    if is_reserved(address):
        return b""  # built-in actors ignore the context, so it must not make a watch or a lookup fail
    raise MessageTooLargeError(
        f"the context cannot be sent: {_WHY}, it has {len(values):,} bytes, and the limit is "
        f"{p.CONTEXT_BYTES_MAX:,}; put large values in the message"
    )
