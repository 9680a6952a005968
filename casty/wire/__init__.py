"""The wire format: `frames` splits a byte stream into frames, and `messages` decodes a frame into a message.

Nothing here does I/O. `casty.base._protocol` has the numbers and tables of the specification.
"""

from typing import Final

from casty.base import _protocol

VERSION: Final = _protocol.PROTOCOL_VERSION
"""The version of the protocol. Every hello contains it."""
