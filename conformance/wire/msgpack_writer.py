"""Writes canonical msgpack (PAYLOAD-7). `Raw` and `Pairs` let cases write invalid payloads too."""

import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeGuard


@dataclass(frozen=True, slots=True)
class Ext:
    """An extension value. A body of bytes is written unchanged; any other body is packed."""

    code: int
    body: Any


@dataclass(frozen=True, slots=True)
class Pairs:
    """A map that is written with exactly these (key, value) pairs in this order, even if keys repeat."""

    items: Sequence[tuple[Any, Any]]


@dataclass(frozen=True, slots=True)
class Raw:
    """Bytes that are written unchanged, even if they are not valid msgpack."""

    data: bytes


@dataclass(frozen=True, slots=True)
class _Close:
    """A marker on the work stack for the end of an extension body, which began at chunk number `since`."""

    code: int
    since: int


def pack(value: Any, lower: Callable[[Any], Any] | None = None) -> bytes:
    """Encode a value as msgpack, using the shortest format for each part.

    Args:
        value: None, a bool, int, float, str, bytes, list, dict, `Ext`, `Pairs` or `Raw`, nested to any depth.
        lower: A function that converts any other value, or an int beyond 64 bits, to one of those types.

    Raises:
        TypeError: A value has an unsupported type.
        ValueError: A value is out of range.
    """
    chunks: list[bytes] = []
    todo: list[Any] = [value]
    while todo:
        item = todo.pop()
        if (packed := _scalar(item)) is not None:
            chunks.append(packed)
            continue
        match item:
            case _Close(code, since):
                body = b"".join(chunks[since:])
                chunks[since:] = [_ext_head(code, len(body)) + body]
            case Ext(code, bytes() as body):
                chunks.append(_ext_head(code, len(body)) + body)
            case Ext(code, body):
                todo += [_Close(code, len(chunks)), body]
            case _ if is_list(item):
                chunks.append(_head(len(item), 0x90, 16, (None, 0xDC, 0xDD)))
                todo.extend(reversed(item))
            case _ if is_dict(item):
                todo.append(Pairs(list(item.items())))
            case Pairs(pairs):
                chunks.append(_head(len(pairs), 0x80, 16, (None, 0xDE, 0xDF)))
                todo.extend(part for pair in reversed(pairs) for part in reversed(pair))
            case _ if lower:
                todo.append(lower(item))
            case _:
                raise TypeError(f"{type(item).__name__} cannot be encoded as msgpack")
    return b"".join(chunks)


def is_list(value: object) -> TypeGuard[list[Any]]:
    """Return whether `value` is a list, narrowing its type for type checkers."""
    return isinstance(value, list)


def is_dict(value: object) -> TypeGuard[dict[Any, Any]]:
    """Return whether `value` is a dict, narrowing its type for type checkers."""
    return isinstance(value, dict)


def is_tuple(value: object) -> TypeGuard[tuple[Any, ...]]:
    """Return whether `value` is a tuple, narrowing its type for type checkers."""
    return isinstance(value, tuple)


def is_set(value: object) -> TypeGuard[set[Any] | frozenset[Any]]:
    """Return whether `value` is a set or frozenset, narrowing its type for type checkers."""
    return isinstance(value, set | frozenset)


def _scalar(value: object) -> bytes | None:
    match value:
        case None:
            return b"\xc0"
        case bool():
            return b"\xc3" if value else b"\xc2"
        case int() if -(2**63) <= value < 2**64:
            return _int(value)
        case float():
            return struct.pack(">Bd", 0xCB, value)
        case str():
            text = value.encode()
            return _head(len(text), 0xA0, 32, (0xD9, 0xDA, 0xDB)) + text
        case bytes():
            return _head(len(value), None, 0, (0xC4, 0xC5, 0xC6)) + value
        case Raw(data):
            return data
        case _:
            return None


def _int(value: int) -> bytes:
    if -32 <= value < 128:
        return struct.pack("b" if value < 0 else "B", value)
    bits = value.bit_length() if value >= 0 else (~value).bit_length() + 1
    power = next(power for power in range(4) if bits <= 8 << power)
    return bytes([(0xCC if value >= 0 else 0xD0) + power]) + value.to_bytes(1 << power, signed=value < 0)


def _head(length: int, fix: int | None, below: int, firsts: tuple[int | None, int, int]) -> bytes:
    """Return the shortest msgpack header for a length.

    A length less than `below` is added to the byte `fix`. Otherwise, `firsts` gives the first byte of the 8-,
    16- and 32-bit formats. None means that the type lacks that format.
    """
    if fix is not None and length < below:
        return bytes([fix + length])
    for first, code, end in zip(firsts, (">BB", ">BH", ">BI"), (1 << 8, 1 << 16, 1 << 32), strict=True):
        if first is not None and length < end:
            return struct.pack(code, first, length)
    raise ValueError(f"length {length:,} exceeds the maximum of 4,294,967,295")


def _ext_head(code: int, length: int) -> bytes:
    if length in (1, 2, 4, 8, 16):
        return struct.pack(">Bb", 0xD4 + length.bit_length() - 1, code)
    return _head(length, None, 0, (0xC7, 0xC8, 0xC9)) + struct.pack(">b", code)
