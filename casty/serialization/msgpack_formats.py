"""Tables of msgpack's formats by their first byte, for code that scans a value without decoding it."""

from types import MappingProxyType
from typing import Final

from casty.base._protocol import EXT_NAMES, EXT_RAW

CONTAINERS: Final = bytes((*range(0x80, 0xA0), 0xC7, 0xC8, 0xC9, *range(0xD4, 0xD9), *range(0xDC, 0xE0)))
"""First bytes of maps, arrays and extension values."""

SIZES: Final = (
    *(1 for _ in range(0x80)),  # small integers
    *(0 for _ in range(0x80, 0xA0)),  # small maps and arrays
    *range(1, 33),  # short strs
    *(1, 1, 1, 1),  # nil, a format never used, false, true
    *(0, 0, 0, 0, 0, 0),  # bins and extension values
    *(5, 9, 2, 3, 5, 9, 2, 3, 5, 9),  # floats and integers
    *(0 for _ in range(0xD4, 0xE0)),  # extension values, strs, arrays, maps
    *(1 for _ in range(0xE0, 0x100)),  # small negative integers
)
"""The size of a msgpack value, indexed by its first byte; 0 if that byte alone does not determine it."""

# The size in bytes of the length field of bins and strs, of arrays and maps, and of extension values.
BLOB_WIDTHS: Final = MappingProxyType({0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4})
COUNT_WIDTHS: Final = MappingProxyType({0xDC: 2, 0xDD: 4, 0xDE: 2, 0xDF: 4})
EXT_WIDTHS: Final = MappingProxyType({0xC7: 1, 0xC8: 2, 0xC9: 4})

FIXEXT_LENGTHS: Final = MappingProxyType({0xD4: 1, 0xD5: 2, 0xD6: 4, 0xD7: 8, 0xD8: 16})
PACKED_CODES: Final = EXT_NAMES.keys() - EXT_RAW
"""Extension codes whose bodies are msgpack."""
