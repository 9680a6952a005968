"""The classes that msgpack's packer and unpacker really use, even if msgpack has been imported twice.

`coverage run --source=shop.accounts` imports `shop`, and then unloads every module that this added. On the next
import, msgpack defines and exports new classes, but its C extension still accepts and raises only the old ones.
"""

from importlib import import_module
from typing import TYPE_CHECKING

import msgpack

__all__ = ["BufferFull", "ExtType", "ExtraData", "FormatError", "OutOfData", "StackError"]

if TYPE_CHECKING:
    from msgpack import ExtType
    from msgpack.exceptions import BufferFull, ExtraData, FormatError, OutOfData, StackError
else:
    _implementation = import_module(msgpack.Unpacker.__module__)

    def _exception_class(name):
        # msgpack does not promise that its C extension exposes these names.
        return getattr(_implementation, name, getattr(msgpack, name))

    BufferFull = _exception_class("BufferFull")
    ExtraData = _exception_class("ExtraData")
    FormatError = _exception_class("FormatError")
    OutOfData = _exception_class("OutOfData")
    StackError = _exception_class("StackError")
    ExtType = type(msgpack.unpackb(b"\xd4\x00\x00"))  # an extension value with a body of one byte
