"""The codecs for the values of replicated actors, by who wrote the value (spec VALUE-2, VALUE-11).

A class that moves may leave an imported copy in its old module. What the old name then means depends on the
value:

- An actor can store only classes that the setup covers. The copy is not one, so the name means the moved class.
- A live message means the class that it names, which is the copy.
- A stored value of a caller or worker may date from before or after the move, and its bytes do not say which.
  The name means the copy, unless the value's declared type rules that out. See `Codecs.decode_stored`.
"""

from collections.abc import Callable
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Self, cast

from casty.errors import SerializationError, UnknownTypeError
from casty.node.type_warnings import TypeWarnings
from casty.replicated.api.jobs import TypeTest
from casty.serialization.application_errors import without_imports
from casty.serialization.dataclass_codec import DataclassCodec, EnumCodec
from casty.serialization.plain_classes import find_custom_code
from casty.serialization.registry import TypeRegistry
from casty.serialization.relocation import ActorRelocations, Groups, MemberRelocations
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.serialization.views import ActorTypes, MemberTypes


class Codecs:
    """The codecs with which a node or client reads and writes the values of replicated actors.

    Args:
        types: The classes of the node or client.
        new_codec: Creates a `ValueCodec` that binds decoded refs to the node or client.
        warnings: Logs the classes that the application should register.
        actor_groups: Returns a wire name's recorded collisions among the classes that actors can store.
        member_groups: Returns those, and its collisions with the classes that members have only sent.
    """

    def __init__(
        self,
        types: TypeRegistry,
        new_codec: Callable[..., ValueCodec],
        warnings: TypeWarnings,
        *,
        actor_groups: Callable[[str], Groups],
        member_groups: Callable[[str], Groups],
    ) -> None:
        self._types = types
        self._checked_names: set[str] = set()
        """The wire names that members have used, and that need no further warning."""
        self.warnings = warnings
        self.actor_relocations = ActorRelocations(types, actor_groups)
        self.member_relocations = MemberRelocations(types, member_groups)

        actor_codec = partial(new_codec, mode=CodecMode.STATE, relocations=self.actor_relocations)
        self.states = actor_codec(ActorTypes(types))
        """The codec for what actors write: states, rows, timers, jobs and their messages to each other."""
        self.jobs = actor_codec(MemberTypes(types, self._find_in_job))
        """The codec for the jobs that a worker reads. A worker need not share the members' setup."""

        # `TypeFilter` lets a client put any untrusted class in a field that this version lacks, because a newer
        # version may declare it. The rule for plain classes must therefore not apply there.
        member_codec = partial(
            new_codec, relocations=self.member_relocations, find_in_unknown_field=types.loaded_codec_named
        )
        self.messages = member_codec(MemberTypes(types, self._find_and_warn), CodecMode.STATE)
        """The codec for messages, and for the outcomes and progress of jobs."""
        self._requests = member_codec(MemberTypes(types, self._find_in_request), CodecMode.STATE)
        """Reads the messages that a client may have written, whose errors must not complete a lazy import."""
        self.messages.decode_limited = self._requests.decode_limited
        self._is_plain: dict[str, bool] = {}
        self.decode_exact = self._requests.exact_decoder(self._find_plain).decode
        """Decodes a client's message in one pass, or raises SerializationError if it needs a separate check.

        That is so if clients may not send one of its classes, a class has code such as `__post_init__`, or its
        fields must be converted from another version of the class.
        """
        self.context = member_codec(MemberTypes(types, self._find_and_warn), CodecMode.MESSAGE)
        """The codec for context. Stored context is read with `decode_reply`, so that old timers still run."""
        self.replies = member_codec(MemberTypes(types, self.find_from_member), CodecMode.REPLY)
        self._moved = member_codec(MemberTypes(types, self._find_moved), CodecMode.STATE)

    def for_progress_in_thread(self) -> Self:
        """Return a copy with which another thread can encode and decode a job's progress."""
        clone = copy(self)
        clone.messages = self.messages.clone()
        clone._requests = self._requests.clone()
        clone.messages.decode_limited = clone._requests.decode_limited
        clone._moved = self._moved.clone()
        return clone

    def decode_stored(self, data: bytes, is_expected: TypeTest, *, is_request: bool) -> object:
        """Decode a stored value that a caller or worker wrote.

        Args:
            data: The encoded value.
            is_expected: Returns whether a value has the type that its reader declares. If the value or one of
                its fields has the wrong type, the copies of moved classes are replaced with the moved classes.
            is_request: Whether to decode with the tolerance of `ValueCodec.decode_request`.

        Returns:
            The value. The caller must still handle one that it does not expect.

        Raises:
            SerializationError: This application version cannot decode the value.
        """

        def decode(codec: ValueCodec) -> object:
            return codec.decode_request(data) if is_request else codec.decode(data)

        try:
            value = decode(self._requests if is_request else self.messages)
        except UnknownTypeError:
            raise
        except SerializationError:
            with suppress(SerializationError):
                return decode(self._moved)
            raise
        if not is_expected(value):
            with suppress(SerializationError):
                return decode(self._moved)
        return value

    def decode_progress(self, data: bytes, is_expected: TypeTest, *, is_request: bool) -> object:
        """Decode a job's progress like `decode_stored`, but return None if it is unreadable."""
        try:
            return self.decode_stored(data, is_expected, is_request=is_request)
        except SerializationError as error:  # another version of the application may have reported it
            self.warnings.dropped("a job's progress", error)
            return None

    def find_from_member(self, name: str) -> DataclassCodec | EnumCodec:
        """Return the codec for a wire name that a member wrote, or raise `UnknownTypeError`."""
        if self.member_relocations.is_simulated(name):
            return self._types.codec_named(name)
        # Replicated actors keep their classes when a notebook redefines them.
        return self._types.member_codec_named(name, follows_notebook=False)

    def _find_and_warn(self, name: str) -> DataclassCodec | EnumCodec:
        if name in self._checked_names:
            return self._types.member_codec_named(name, follows_notebook=False)
        codec = self.find_from_member(name)
        self._checked_names.add(name)
        if self._types.is_accepted_only_after_sending(name):
            self.warnings.accepted_after_sending(name)
        return codec

    def _find_in_request(self, name: str) -> DataclassCodec | EnumCodec:
        return without_imports(self._find_and_warn(name))

    def _find_plain(self, name: str) -> DataclassCodec | EnumCodec:
        if name not in self._is_plain:
            self._types.client_codec_named(name)  # refuses a class that clients may not send
            cls = cast("type", self._find_and_warn(name).cls)
            self._is_plain[name] = find_custom_code(cls) is None
        if not self._is_plain[name]:
            raise SerializationError("the class has code of its own")
        return self._types.member_codec_named(name, follows_notebook=False)

    def _find_in_job(self, name: str) -> DataclassCodec | EnumCodec:
        if self._types.is_outside_setup(name):
            name = self.actor_relocations.new_name(name) or name
        return self._types.member_codec_named(name, follows_notebook=False)

    def _find_moved(self, name: str) -> DataclassCodec | EnumCodec:
        if self._types.is_outside_setup(name):
            new_name = self.member_relocations.new_name(name) or self.actor_relocations.new_name(name)
            # A client may have written a declared class, and must not reach an undeclared one through it.
            if new_name and (self._types.is_declared(new_name) or not self._types.is_declared(name)):
                name = new_name
        return without_imports(self.find_from_member(name))
