"""Compile the optional accelerator, `casty/serialization/_speedups.c`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from zlib import crc32


def module_name(source: Path) -> str:
    """Return the name under which `casty.serialization.speedups` looks for the binary of this source."""
    return f"_speedups_{crc32(source.read_bytes()):08x}"


def compile_speedups(source: Path, folder: Path, flags: Sequence[str] = ()) -> Path:
    """Compile `source` into `folder` with additional compiler and linker flags, and return the binary's path."""
    from setuptools import Distribution, Extension

    name = module_name(source)
    # Debugging information contains paths, which would make two builds differ.
    default_flags = [] if sys.platform == "win32" else ["-g0"]
    extension = Extension(
        name,
        [str(source)],
        define_macros=[("INIT_FUNCTION", f"PyInit_{name}")],
        extra_compile_args=[*default_flags, *flags],
        extra_link_args=list(flags),
    )
    command = Distribution({"ext_modules": [extension]}).get_command_obj("build_ext")
    command.build_lib = str(folder)
    command.build_temp = str(folder)
    command.ensure_finalized()
    command.run()
    [binary] = command.get_outputs()
    return Path(binary)
