"""Casty's own dataclasses that can appear in states and messages. All nodes and clients accept them."""

from collections.abc import Iterable, Mapping
from typing import Final

from casty.replicated.api.jobs import Done, Failed
from casty.replicated.protocol.handles import StoredJob, StoredTimer
from casty.replicated.protocol.job_messages import DONE_TYPE, FAILED_TYPE, HANDLE_TYPE
from casty.replicated.protocol.job_results import LOOSE_TYPE, Loose
from casty.replicated.store.keys import TIMER_TYPE
from casty.serialization.dataclass_codec import DataclassCodec
from casty.serialization.registry import TypeRegistry

OWN_TYPES: Final[Mapping[str, type]] = {
    TIMER_TYPE: StoredTimer,
    HANDLE_TYPE: StoredJob,
    DONE_TYPE: Done,
    FAILED_TYPE: Failed,
    LOOSE_TYPE: Loose,
}


def new_registry(trusted_modules: Iterable[str] | None) -> TypeRegistry:
    types = TypeRegistry(trusted_modules)
    for name, cls in OWN_TYPES.items():
        types.add_own(DataclassCodec(cls, name))
    return types
