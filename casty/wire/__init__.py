"""The wire format: encodes and decodes frames, messages and user values. Nothing here does I/O.

`frames` splits the byte stream into frames, `messages` decodes a frame into a message, and `value_codec`
encodes and decodes user values. `types` knows which user types are accepted. `_protocol` has the numbers and
tables of the specification, generated from `spec/protocol.toml`.
"""

from typing import Final

from casty.wire import _protocol
from casty.wire.stored import has_migrate

__all__ = ["VERSION", "has_migrate"]

VERSION: Final = _protocol.PROTOCOL_VERSION
"""The version of the protocol. Every hello contains it."""
