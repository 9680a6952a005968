"""Write the tables of `tools/wire_dump/casty.lua`, the dissector for Wireshark and tshark."""

from collections.abc import Iterable, Iterator

from spec.tools.protocol import Field, Protocol

_BEGIN, _END = "-- generated: tables\n", "-- end of generated tables\n"
_TYPES = {
    "u63": "uint64",
    "u64": "uint64",
    "bool": "bool",
    "str": "string",
    "bin": "bytes",
    "bin16": "bytes",
}
"""Wireshark's names of the scalar types. All other types are shown as text."""


def fill_in(script: str, protocol: Protocol) -> str:
    """Return the dissector script with its protocol tables regenerated.

    Raises:
        ValueError: The script's markers for the generated part are wrong.
    """
    head, _, rest = script.partition(_BEGIN)
    if script.count(_BEGIN) != 1 or rest.count(_END) != 1:
        raise ValueError(f"casty.lua: expected one line {_BEGIN.strip()!r}, and then one {_END.strip()!r}")
    tables = "".join(f"{line}\n" for line in _tables(protocol))
    return head + _BEGIN + tables + rest[rest.index(_END) :]


def _tables(protocol: Protocol) -> Iterator[str]:
    limit = next(limit.value for limit in protocol.limits if limit.name == "frame_bytes_max")
    depth = next(limit.value for limit in protocol.limits if limit.name == "depth_max")
    yield f"local FRAME_BYTES_MAX = {limit}"
    yield f"local DEPTH_MAX = {depth}"
    yield from _table("TYPES", ((f"[{type.id}]", _text(type.name)) for type in protocol.types))
    yield from _table("FRAME_NAMES", ((f"[{type.id}]", _text(type.frame_name)) for type in protocol.types))
    rows = ((f"[{t.id}]", _text(t.payload)) for t in protocol.types if t.payload is not None)
    yield from _table("PLAIN_PAYLOADS", rows)
    yield from _table("SHAPES", ((f"[{_text(name)}]", _shape(fields)) for name, fields in protocol.shapes))
    structs = (
        (f"[{_text(s.name)}]", f"{{ form = {_text(s.form)}, fields = {_shape(s.fields)} }}")
        for s in protocol.structs
    )
    yield from _table("STRUCTS", structs)
    raw = (
        (f"[{e.code}]", f"{{ {_text(e.name)}, {'true' if e.is_raw else 'false'} }}")
        for e in protocol.extensions
    )
    yield from _table("EXTENSIONS", raw)
    yield from _table("FIELDS", _fields(protocol))


def _fields(protocol: Protocol) -> Iterator[tuple[str, str]]:
    """Define one Wireshark display filter field for each payload field name.

    The filter field is a string if payload fields of that name differ in type or are not scalars.
    """
    types: dict[str, str] = {}
    abouts: dict[str, str] = {}
    for fields in (*(fields for _, fields in protocol.shapes), *(struct.fields for struct in protocol.structs)):
        for field in fields:
            type = _TYPES.get(field.type, "string")
            types[field.name] = type if types.get(field.name, type) == type else "string"
            abouts.setdefault(field.name, field.about)
    for name in sorted(types):
        yield f"[{_text(name)}]", f"{{ {_text(types[name])}, {_text(abouts[name])} }}"


def _shape(fields: Iterable[Field]) -> str:
    return "{ " + ", ".join(f"{{ {_text(field.name)}, {_text(field.type)} }}" for field in fields) + " }"


def _table(name: str, rows: Iterable[tuple[str, str]]) -> Iterator[str]:
    yield f"local {name} = {{"
    for key, value in rows:
        yield f"  {key} = {value},"
    yield "}"


def _text(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
