"""The wire format: `frames` splits a byte stream into frames, and `messages` decodes them into messages.

This package performs no I/O. The specification's constants and tables are in `casty.base._protocol`.
"""

from typing import Final

from casty.base import _protocol

VERSION: Final = _protocol.PROTOCOL_VERSION
"""The protocol version, which nodes exchange in the handshake."""
