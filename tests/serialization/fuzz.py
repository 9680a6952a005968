"""Fuzz everything that reads encoded values: `python -m tests.serialization.fuzz CORPUS [OPTION ...]`.

CORPUS is a directory, which is seeded if it is missing or empty. The options are those of libFuzzer. This needs
atheris, which tests/runs/test_environments.py installs.
"""

import gc
import sys
from importlib import import_module
from pathlib import Path
from random import Random
from types import FunctionType

import msgpack

import tests.serialization.older_python  # noqa: F401

# isort: split
from casty.base import _protocol as p
from casty.errors import SerializationError
from casty.serialization.decoding_cost import decoding_cost
from casty.serialization.expansion import expand, plain_form
from casty.serialization.relocation import Relocations
from casty.serialization.type_filter import TypeFilter
from casty.serialization.value_codec import CodecMode, ValueCodec
from tests.serialization.samples import SCALARS, Box, Options, exactly, new_registry, new_value

EXPANSION_MAX = 300  # a byte of padding pays for 64 characters, each of up to four bytes
SEED_BYTES_MAX = 600
REFUSED = object()

COSTLY_PREFIX = b"\x92" + msgpack.packb(bytes(5000))
"""Makes a value too long for `decoding_cost` to skip, and for the decoder's path for short values."""


def attempt(read, data):
    """Return what `read` returns, or `REFUSED`. Any error but `SerializationError` is a finding."""
    try:
        return read(data)
    except SerializationError:
        return REFUSED


class Target:
    """Passes one input to every reader, and checks that they agree."""

    def __init__(self):
        types = new_registry()
        self.codecs = {mode: ValueCodec(types, mode) for mode in CodecMode}
        messages = self.codecs[CodecMode.MESSAGE]
        self.state = self.codecs[CodecMode.STATE]
        self.filter = TypeFilter(types, Relocations(types, lambda name: ()), messages, messages)
        self.decoders = [codec.decode for codec in self.codecs.values()]
        self.decoders += [messages.decode_limited, self.state.decode_limited]

    def seeds(self):
        """Yield tables with every kind of column, optional fields and shared objects."""
        random = Random(0)
        values = [[scalar(random) for _ in range(6)] for scalar in SCALARS]
        values += [new_value(random, levels) for levels in (1, 2) for _ in range(150)]
        encoded = [codec.encode(value) for value in values for codec in self.codecs.values()]
        encoded += [
            self.state.encode_sharing([shared, Options(tags=[shared])], {id(shared): 0})
            for shared in ([], {"a": 1}, Box([1]))
        ]
        yield from (data for data in dict.fromkeys(encoded) if len(data) <= SEED_BYTES_MAX)

    def run(self, data):
        assert decoding_cost(COSTLY_PREFIX + data, p.WEIGHT_MAX) > 0
        attempt(self.filter.check, data)
        attempt(lambda data: self.state.decode_sharing(data, {}), data)
        attempt(self.state.decode_limited, COSTLY_PREFIX + data)
        expanded = attempt(expand, data)
        plain = attempt(plain_form, data)
        for form in (expanded, plain):
            assert form is REFUSED or len(form) <= EXPANSION_MAX * len(data)
        for decode in self.decoders:
            value = attempt(decode, data)
            if value is REFUSED or expanded is data:
                continue
            if expanded is REFUSED:
                # A decoder skips an optional field that the class lacks, even if its bytes are invalid.
                assert b"?" in data
            else:
                assert exactly(decode(expanded)) == exactly(value)


def main():
    atheris = import_module("atheris")
    target = Target()
    corpus = Path(sys.argv[1])
    corpus.mkdir(exist_ok=True)
    if not any(corpus.iterdir()):
        for number, data in enumerate(target.seeds()):
            (corpus / f"seed-{number}").write_bytes(data)
    for data in target.seeds():  # generates the decoders of the classes
        target.run(data)
    instrument(atheris)
    atheris.Setup(sys.argv, target.run)
    atheris.Fuzz()


def instrument(atheris):
    """Record the coverage of `casty.serialization`, including the functions that it has generated."""
    for each in gc.get_objects():
        if type(each) is FunctionType:
            source = each.__code__.co_filename
            if source == "<casty codec>" or Path(source).parent.parts[-2:] == ("casty", "serialization"):
                atheris.instrument_func(each)


if __name__ == "__main__":
    main()
