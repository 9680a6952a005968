"""The docstrings of the public API describe every parameter, and their examples run as doctests."""

import doctest
import inspect
import re
import sys
from pathlib import Path
from types import ModuleType
from typing import Unpack, get_origin, get_type_hints

import pytest

import casty.raft
from manual.api import PUBLIC, public_members

DOCUMENTED = dict(PUBLIC)
for class_name in PUBLIC:
    DOCUMENTED |= {f"{class_name}.{name}": member for name, member in public_members(class_name).items()}

WITH_EXAMPLE = [name for name, value in DOCUMENTED.items() if ">>>" in (value.__doc__ or "")]


def test_principal_names_have_an_example() -> None:
    local = {"Actor", "ActorRef", "ActorSystem", "Context"}
    durable = {
        "DistributedActorSystem",
        "Job",
        "ReplicatedActor",
        "Table",
        "connect",
        "embedded",
        "testing.Cluster",
    }
    assert {f"casty.{name}" for name in local | durable} - set(WITH_EXAMPLE) == set()


def test_every_annotation_can_be_evaluated() -> None:
    """`inspect.signature` evaluates them, so a name imported under `TYPE_CHECKING` would break its callers."""
    hints = {name: get_type_hints(value) for name, value in DOCUMENTED.items() if inspect.isfunction(value)}
    assert hints["casty.ActorSystem.topic"]["name"] is str


def test_every_parameter_is_described() -> None:
    """Ruff checks an Args section only if there is one."""
    missing: list[str] = []
    for name, function in DOCUMENTED.items():
        if not inspect.isfunction(function):
            continue
        described = re.findall(r"(?m)^    \**(\w+):", inspect.getdoc(function) or "")
        for parameter, details in inspect.signature(function).parameters.items():
            # The keys of an unpacked TypedDict are described one by one instead.
            is_unpacked = get_origin(details.annotation) is Unpack
            if parameter != "self" and parameter not in described and not is_unpacked:
                missing.append(f"{name}({parameter})")
    assert not missing, ", ".join(missing)


@pytest.mark.extended
@pytest.mark.parametrize("name", WITH_EXAMPLE)
def test_example_runs(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Casty resolves message types by module name, so the example needs a real module.
    module = ModuleType("example")
    monkeypatch.setitem(sys.modules, "example", module)
    monkeypatch.chdir(tmp_path)
    example = doctest.DocTestParser().get_doctest(DOCUMENTED[name].__doc__, {}, name, None, None)
    example.globs = vars(module)
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
    assert runner.run(example, clear_globs=False).failed == 0


def test_host_loop_of_the_raft_core_runs() -> None:
    results = doctest.testmod(casty.raft)
    assert results.attempted > 0
    assert results.failed == 0
