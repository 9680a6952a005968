"""Compile the optional accelerator, `casty/serialization/_speedups.c`.

Hatchling runs this file as a build hook. If the accelerator cannot be built, the hook prints a warning, and
Casty is installed without it. The tests use `compile_speedups` to build it with other flags.
"""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from zlib import crc32

SOURCE = Path("casty/serialization/_speedups.c")
"""Relative to the project's root, where build hooks run. An absolute path could end up in the binary."""

WHEEL_MODULE = "_speedups"
"""The binary's module name in a wheel, which has no source to compute a checksum from."""


def module_name(source: Path) -> str:
    """Return the name under which `speedups.py` looks for this source's binary in a checkout."""
    return f"_speedups_{crc32(source.read_bytes()):08x}"


def compile_speedups(source: Path, folder: Path, flags: Sequence[str] = (), *, name: str | None = None) -> Path:
    """Compile `source` into `folder` with extra compiler and linker flags, and return the binary's path.

    `name` is the module's name, and defaults to `module_name(source)`.
    """
    from setuptools import Distribution, Extension

    name = name or module_name(source)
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


def try_to_compile(folder: Path, name: str) -> Path | None:
    """Compile `SOURCE` into `folder` as module `name` and return its path, or print why not and return None."""
    if os.environ.get("CASTY_NO_SPEEDUPS", "0") not in ("", "0"):
        reason = "CASTY_NO_SPEEDUPS is set"
    elif sys.implementation.name != "cpython" or sysconfig.get_config_var("Py_GIL_DISABLED"):
        reason = "it needs CPython with the GIL"
    else:
        try:
            return compile_speedups(SOURCE, folder, name=name)
        except Exception as error:  # the class depends on the platform and the version of setuptools
            reason = f"it needs a C compiler and Python's header files ({error})"
    print(
        f"warning: Casty's accelerator was not built, because {reason}. "
        "Casty works without it, but encodes and decodes values more slowly.",
        file=sys.stderr,
    )
    return None


def build_in_place() -> None:
    """Build the binary beside `SOURCE`, and remove those that were built from other versions of it."""
    current = module_name(SOURCE)
    for old in SOURCE.parent.glob("_speedups*"):
        # Several environments may share a checkout, so keep the current binaries of other Pythons.
        if old.suffix in (".so", ".pyd") and old.name.partition(".")[0] != current:
            old.unlink(missing_ok=True)

    # Rename within one file system, because overwriting a binary would crash the processes that have loaded it.
    with tempfile.TemporaryDirectory(prefix=".build-", dir=SOURCE.parent) as folder:
        if binary := try_to_compile(Path(folder), current):
            binary.replace(SOURCE.with_name(binary.name))


def get_build_hook() -> type:
    """Return the class of the build hook. Hatchling calls this, and nothing else here needs Hatchling."""
    from hatchling.builders.hooks.plugin.interface import BuildHookInterface

    class SpeedupsHook(BuildHookInterface):  # type: ignore[type-arg]
        """Adds the accelerator to a wheel, or to the checkout for an editable install."""

        def initialize(self, version: str, build_data: dict[str, Any]) -> None:
            self._folder = Path(tempfile.mkdtemp())
            if version == "editable":
                build_in_place()
            elif binary := try_to_compile(self._folder, WHEEL_MODULE):
                build_data["force_include"][str(binary)] = SOURCE.with_name(binary.name).as_posix()
                build_data["pure_python"] = False
                build_data["infer_tag"] = True

        def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
            shutil.rmtree(self._folder)

    return SpeedupsHook
