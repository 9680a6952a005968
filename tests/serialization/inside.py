"""The internals of `casty.serialization`, for tests that cannot use public names."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from casty import DistributedActorSystem
from casty.cluster.system import parts_of
from casty.serialization import speedups
from casty.serialization.registry import TypeRegistry


def types_of(system: DistributedActorSystem) -> TypeRegistry:
    return parts_of(system).types


def compiled_module() -> Any:
    """Return the accelerator's compiled module, or None if it is not active."""
    return speedups._native


@contextmanager
def using_accelerator(module: object) -> Generator[None]:
    """Replace the accelerator's compiled module, or turn it off with None.

    A codec must be both created and used with the same replacement.
    """
    original = speedups._native
    speedups._native = module
    try:
        yield
    finally:
        speedups._native = original
