"""Follow the classes in a log command that have moved to another module (VALUE-11).

An unknown class may have moved, or it may only share its name with a class that the reader has. Only the writer
knows whether it had both. So the first record of a command has the optional field `$collisions`, which lists
those of the command's classes whose qualified name the writer used more than once. A listed class is never
taken to have moved, and neither is any class in a command without the field.

A reader considers only the classes that it advertises (PEER-16). All members of one version therefore agree,
and the leader can foresee whether a member will read a command.
"""

from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import chain
from typing import Any, Final

from casty.base import _protocol as p
from casty.base.text import shown
from casty.errors import UnknownTypeError
from casty.serialization.dataclass_codec import listed
from casty.serialization.packing import extension, has_form, is_array, pack, unpack, unpack_checked
from casty.serialization.records import COLLISIONS
from casty.serialization.registry import TypeRegistry
from casty.serialization.relocation import ActorRelocations, Relocations
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.serialization.views import CommandTypes, MemberTypes
from casty.serialization.wire_names import qualname_in

_CONTAINERS: Final = frozenset(
    {p.EXT_TUPLE, p.EXT_SET, p.EXT_FROZENSET, p.EXT_DEQUE, p.EXT_DEFAULTDICT, p.EXT_COUNTER}
)


class CommandCodec:
    """Encodes and decodes log commands. `new_codec` creates a `ValueCodec` that binds refs to the node."""

    def __init__(self, types: TypeRegistry, new_codec: Callable[..., ValueCodec]) -> None:
        self._types = types
        self._relocations = _CommandRelocations(types, types.common_types)
        self._collisions: list[str] | None = None
        """The wire names that collide on this node, or None as long as no command has held a class."""
        self._codec = new_codec(
            CommandTypes(types),
            CodecMode.COMMAND,
            relocations=self._relocations,
            on_new_class=self._find_collisions,
        )
        types.on_register(self._find_collisions_again)

    def encode(self, command: object) -> bytes:
        """Encode a command. Raise `SerializationError` unless every member of this version could decode it."""
        data = self._codec.encode(command)
        if self._collisions is None:
            return data
        names = pack([name for name in self._collisions if name.encode() in data])
        if len(names) > p.OPTIONAL_BYTES_MAX:  # readers would refuse the field
            return data
        return _edit_first_record(data, lambda fields: fields | {COLLISIONS: names})

    def decode(self, data: bytes) -> object:
        """Decode a command that another version may have written, without looking at its annotations."""
        return self._relocations.during(self._codec.decode, data)

    def decode_checked(self, data: bytes) -> object:
        """Like `decode`, but convert or refuse a field that violates its annotation."""
        return self._relocations.during(self._codec.decode_checked, data)

    def _find_collisions(self) -> None:
        groups = ActorRelocations(self._types, lambda name: ()).local_collisions()
        self._collisions = sorted(name for group in groups.values() for name in group)

    def _find_collisions_again(self) -> None:
        if self._collisions is not None:
            self._find_collisions()


def decoder_for_non_member(
    types: TypeRegistry, new_codec: Callable[..., ValueCodec]
) -> Callable[[bytes], object]:
    """Return the function with which a client or a non-member node decodes the commands that it watches."""
    relocations = _CommandRelocations(types, lambda: [*chain.from_iterable(types.names().values())])
    codec = new_codec(MemberTypes(types), CodecMode.COMMAND, relocations=relocations)
    return partial(relocations.during, codec.decode_checked)


def names_for_reader(command: bytes, names: Collection[str]) -> Callable[[str], str]:
    """Return a function that gives the name under which a member with the types `names` reads each class."""
    return partial(_current_name, names, _collisions_in(command))


def _current_name(names: Collection[str], collisions: Collection[str] | None, name: str) -> str:
    if name in names or collisions is None or name in collisions or name.startswith("casty:"):
        return name
    alike = _alike(name, names)
    return alike[0] if len(alike) == 1 else name


def _alike(name: str, names: Iterable[str]) -> list[str]:
    return sorted(each for each in names if qualname_in(each) == qualname_in(name) != "")


class _CommandRelocations(Relocations):
    """Resolves the moved classes in the command that is being decoded. `list_names` returns the candidates."""

    def __init__(self, types: TypeRegistry, list_names: Callable[[], Collection[str]]) -> None:
        super().__init__(types, lambda name: ())
        self._list_names = list_names
        self._command = b""
        self._new_names: dict[str, str] = {}
        """The result for each class in the command, which may have thousands of its instances."""
        self._advertised: Collection[str] | None = None
        types.on_register(self._forget_types)

    def _forget_types(self) -> None:
        self._advertised = None

    def during(self, decode: Callable[[bytes], object], command: bytes) -> object:
        self._command = command
        try:
            return decode(command)
        finally:
            self._command = b""
            self._new_names.clear()

    def class_for(self, name: str, error: UnknownTypeError) -> str:
        if name not in self._new_names:
            self._new_names[name] = self._new_name(name, error)
        return self._new_names[name]

    def _new_name(self, name: str, error: UnknownTypeError) -> str:
        if self._types.is_trusted_and_unloaded(name):
            raise error  # the class is still in its module, whose import has failed
        if self._advertised is None:
            self._advertised = self._list_names()
        new_name = names_for_reader(self._command, self._advertised)(name)
        if new_name != name:
            return new_name
        if alike := _alike(name, self._advertised):
            raise UnknownTypeError(
                f"type {shown(name)} is not known here, and the command does not show whether {listed(alike)} "
                f"is that class or only shares its name; after a move, call register_type(cls, {shown(name)})"
            )
        raise error

    def follow_error(self, value: Any) -> None:
        """Do nothing. Members do not advertise their error classes, so they might disagree on a move."""


def _collisions_in(command: bytes) -> list[str] | None:
    """Return the colliding names that a command lists, or None if it has no such list."""
    found: list[object] = []

    def read(fields: dict[Any, Any]) -> dict[Any, Any]:
        found.append(unpack(fields[COLLISIONS]))
        return fields

    try:
        _edit_first_record(command, read)
    except Exception:  # the field is missing, or the command is malformed
        return None
    return found[0] if found and is_array(found[0]) else None


def _edit_first_record(command: bytes, edit: Callable[[dict[Any, Any]], dict[Any, Any]]) -> bytes:
    """Return a command in which `edit` has replaced the encoded fields of the first record, if there is one."""
    is_done = False

    def visit(code: int, body: bytes) -> object:
        nonlocal is_done
        if not is_done and code == p.EXT_DATACLASS:
            is_done = True
            record = unpack(body)
            if has_form(record, [(str, dict)]):
                body = pack([record[0], edit(record[1])])
        elif not is_done and code in _CONTAINERS:
            body = pack(unpack_checked(body, visit, dict))
        return extension(code, body)

    return pack(unpack_checked(command, visit, dict))
