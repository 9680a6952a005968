"""Give the same input to the value codec with and without the accelerator, and compare all that it does."""

from __future__ import annotations

import random
import struct
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

import pydantic

from casty.base import _protocol as p
from casty.errors import SerializationError
from casty.serialization import speedups
from casty.serialization.packing import decoding_cost
from casty.serialization.registry import TypeRegistry
from casty.serialization.relocation import MemberRelocations
from casty.serialization.type_filter import TypeFilter
from casty.serialization.value_codec import CodecMode, ValueCodec
from tests.serialization.inside import compiled_module, using_accelerator
from tests.serialization.speedups.recipes import (
    FIELDS,
    HOOK_RUNS,
    MODELS,
    WIRE_NAMES,
    Access,
    Color,
    Recipe,
    Ref,
    Stream,
    simplest_model,
)

DECODERS: Final = ("decode", "decode_request", "decode_live", "decode_limited")
NOT_TRIVIALLY_CHEAP: Final = b"\x05" * 9
"""A prefix that looks like nine frozensets, so that the cost of even a short value is counted."""


class CountingModule:
    """Wraps the accelerator's compiled module, and counts the calls that each of its functions accepts."""

    def __init__(self) -> None:
        self.accepted = Counter[str]()
        self.delegated: set[type] = set()
        """The classes whose instances the accelerator has handed to Python, as one part of a value."""
        self._module = compiled_module()
        self.FIELDS_MAX = self._module.FIELDS_MAX

    def __getattr__(self, name: str) -> Callable[..., object]:
        return partial(self._call, name)

    def encode(
        self, value: object, plans: object, encode_other: Callable[[Any], object], keys: object
    ) -> object:
        def encode_in_python(part: object) -> object:
            extension = encode_other(part)  # raises if the attempt must start over, with a test-decoding
            self.delegated.add(type(part))
            return extension

        return self._call("encode", value, plans, encode_in_python, keys)

    def decode(self, data: bytes, plan_named: object, decoders: tuple[Any, ...], make_map: object) -> object:
        def decode_in_python(body: object) -> object:
            record = decoders[p.EXT_DATACLASS](body)
            self.delegated.add(type(record))
            return record

        watched = list(decoders)
        watched[p.EXT_DATACLASS] = decode_in_python
        return self._call("decode", data, plan_named, tuple(watched), make_map)

    def _call(self, name: str, *arguments: object) -> object:
        try:
            result = getattr(self._module, name)(*arguments)
        except SystemError as error:  # the codec would turn this into an ordinary error
            raise SystemExit(f"{name} broke the calling convention of the C API") from error
        self.accepted[name] += result is not NotImplemented
        return result


class Side:
    """One side of a comparison: a codec and a type filter whose accelerator is `module`, which may be None."""

    def __init__(self, mode: CodecMode, module: CountingModule | None) -> None:
        self._module = module
        types = TypeRegistry()
        for cls, name in WIRE_NAMES.items():
            if cls is Stream:
                types.register(Stream, name, encode=Stream.read, decode=Stream)
            else:
                types.register(cls, name)
        relocations = MemberRelocations(types, lambda name: [])
        with using_accelerator(module):
            self.codec = ValueCodec(
                types,
                mode,
                ref_parts=lambda value: value if isinstance(value, Ref) else None,
                make_ref=Ref,
                relocations=None if mode is CodecMode.COMMAND else relocations,
            )
        self.filter = TypeFilter(types, relocations, self.codec, self.codec)
        # The accelerator declines the first value of each class. No input should depend on an earlier one.
        records = [*(cls(a=1) for cls in FIELDS), *map(simplest_model, MODELS)]
        for value in (Color.RED, Access.READ, Ref("node", "actor"), Stream(1), *records):
            with using_accelerator(module), suppress(SerializationError):  # commands refuse some classes
                self.codec.encode(value)

    def outcome(self, call: Callable[[Side], object]) -> object:
        """Return the result of a call, or the `SerializationError` that it raises."""
        Stream.reads.clear()
        with using_accelerator(self._module):
            try:
                return call(self)
            except SerializationError as error:
                return error


class Comparison:
    """Compares both paths in one mode. Each method raises `AssertionError` if they differ."""

    def __init__(self, mode: CodecMode) -> None:
        self.module = CountingModule()
        self._pure = Side(mode, None)
        self._accelerated = Side(mode, self.module)

    def encode(self, value: object) -> bytes | None:
        """Compare the bytes and the converters' calls. Return the bytes, or None if the value is refused."""
        self._compare("payload", lambda side: (side.codec.encode(value, {"v": value}), len(Stream.reads)))
        outcome = self._compare("encode", lambda side: (side.codec.encode(value), len(Stream.reads)))
        return None if isinstance(outcome, SerializationError) else bytes(outcome[0])

    def decode(self, data: bytes) -> None:
        """Compare every decoder, the type filter and the decoding cost."""
        for name in DECODERS:
            self._compare(name, partial(_decode, name, data))
        self._compare("the type filter", lambda side: side.filter.check(data))
        padded = NOT_TRIVIALLY_CHEAP + data
        with using_accelerator(self.module):
            for limit in (100, 1_000_000):
                assert speedups.value_cost(padded, limit) == decoding_cost(padded, limit), padded

    def decode_once(self, data: bytes) -> object:
        """Compare only the codec's main decoder. Return the value, or the `SerializationError`."""
        return self._compare("decode", lambda side: side.codec.decode(data))

    def count_hooks(self, data: bytes) -> None:
        """Check that the accelerator runs no hook of a valid value more often than Python does."""
        for name in DECODERS:
            HOOK_RUNS.clear()
            outcome = self._pure.outcome(partial(_decode, name, data))
            expected = HOOK_RUNS.copy()
            if not expected or isinstance(outcome, SerializationError):
                return
            HOOK_RUNS.clear()
            self._accelerated.outcome(partial(_decode, name, data))
            assert expected >= HOOK_RUNS, f"{name} ran {HOOK_RUNS} instead of {expected} for {outcome!r:.500}"

    def compare_hook_runs(self, value: object) -> None:
        """Check that a round trip runs each hook equally often on both paths.

        This holds only if neither path starts over, as Python's decoder does for a key that is not a string.
        """

        def count_runs(side: Side) -> object:
            HOOK_RUNS.clear()
            data = side.codec.encode(value)
            while_encoding = sorted(HOOK_RUNS.items())
            HOOK_RUNS.clear()
            side.codec.decode(data)
            return while_encoding, sorted(HOOK_RUNS.items())

        self._compare("the runs of hooks", count_runs)

    def _compare(self, subject: str, call: Callable[[Side], object]) -> Any:
        expected = self._pure.outcome(call)
        actual = self._accelerated.outcome(call)
        assert describe(actual) == describe(expected), f"{subject}: {actual!r:.500} is not {expected!r:.500}"
        return actual


def _decode(decoder: str, data: bytes, side: Side) -> tuple[object, bool]:
    """Return the decoded value, and whether the codec reports that it was converted."""
    codec = side.codec
    conversions = codec.decoder.conversions
    value = getattr(codec, decoder)(data)
    return value, codec.decoder.conversions > conversions


def describe(root: object) -> list[object]:
    """Flatten a value, with what `==` ignores: exact types, the order of keys, and the bits of floats."""
    description: list[object] = []
    pending: list[Any] = [root]
    while pending:
        value = pending.pop()
        description.append(type(value))
        if type(value) in (int, str, bytes):
            description.append(hex(value) if type(value) is int else value)  # `repr` refuses a huge int
        elif isinstance(value, dict):
            description += [len(value), getattr(value, "default_factory", None)]
            pending += [*value, *value.values()]
        elif isinstance(value, list | tuple | deque):
            description += [len(value), getattr(value, "maxlen", None)]
            pending += value
        elif isinstance(value, set | frozenset):
            description.append(sorted(repr(describe(element)) for element in value))
        elif isinstance(value, Stream):
            pending.append(value.content)
        elif isinstance(value, pydantic.BaseModel):
            pending += [vars(value), value.model_fields_set, value.model_extra, value.__pydantic_private__]
        elif type(value) in FIELDS:
            description.append(list(getattr(value, "__dict__", ())))
            pending += [getattr(value, name) for name in FIELDS[type(value)]]
        elif isinstance(value, float):
            description.append(struct.pack(">d", value))
        else:
            description.append(str(value) if isinstance(value, Exception) else repr(value))
    return description


class Target:
    """Runs inputs of any bytes through the comparisons of all modes.

    In an input's first byte, bits 0 and 1 select the mode that reads, and bits 2 and 3 the mode that writes.
    If the bit `IS_MSGPACK` is set, the other bytes are decoded as they are. Otherwise, they are a `Recipe`.
    """

    IS_MSGPACK: Final = 0x10

    def __init__(self) -> None:
        self.comparisons = [Comparison(mode) for mode in CodecMode]

    def run(self, data: bytes) -> bytes | None:
        """Compare both paths on one input. If it is a recipe for a valid value, return that value's bytes."""
        selector = int.from_bytes(data[:1])
        reader = self.comparisons[selector & 3]
        writer = self.comparisons[selector >> 2 & 3]
        if selector & self.IS_MSGPACK:
            reader.decode(data[1:])
            return None
        encoded = writer.encode(Recipe(data[1:]).value())
        if encoded is not None:
            writer.count_hooks(encoded)
            reader.decode(encoded)
            # The changes are read from the end, so that a fuzzer can vary them and the value separately.
            reader.decode(Recipe(data[:0:-1]).forge(encoded))
        return encoded

    def run_random_inputs(self, seed: int, count: int) -> Iterator[bytes]:
        """Run `count` random recipes, and their encodings with a damaged byte. Yield each input as it ends."""
        chance = random.Random(seed)
        for _ in range(count):
            writer = chance.randrange(4)
            reader = writer if chance.random() < 0.7 else chance.randrange(4)
            recipe = bytes([writer << 2 | reader]) + chance.randbytes(chance.choice((12, 40, 120)))
            encoded = self.run(recipe)
            yield recipe
            if encoded is not None:
                damaged = bytearray(encoded)
                damaged[chance.randrange(len(damaged))] = chance.randrange(256)
                for body in (encoded, bytes(damaged), encoded[: chance.randrange(len(encoded))]):
                    data = bytes([self.IS_MSGPACK | reader]) + body
                    self.run(data)
                    yield data
