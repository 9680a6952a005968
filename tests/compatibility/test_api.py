"""The public API is compatible with its snapshots, and the check finds each kind of breaking change."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import casty
from manual.api import PUBLIC
from tests.compatibility import api

pytestmark = pytest.mark.extended

LIBRARY = '''
from typing import TypedDict, Unpack

TIMEOUT = 5.0

class _Options(TypedDict, total=False):
    cluster: str
    name: str

def connect(seeds, **options: "Unpack[_Options]"): ...

def dial():
    """.. deprecated:: 0.4"""

class _Mixin:
    def close(self): ...

class Base:
    size: int

class Client(_Mixin, Base):
    def ask(self, msg, timeout=TIMEOUT, *, retry=True, urgent=False):
        """Send a message.

        Args:
            urgent: Deprecated since 0.4.
        """

    @property
    def leader(self):
        """.. deprecated:: 0.4"""
'''


def library(source: str, module: str = "shop.private") -> api.Api:
    names: dict[str, Any] = {"__name__": module}
    exec(compile(source, module, "exec", dont_inherit=True), names)
    return {f"shop.{name}": names[name] for name in ("connect", "dial", "Base", "Client") if name in names}


@pytest.fixture
def snapshots(tmp_path: Path) -> Path:
    api.write(library(LIBRARY), "0.4.0", tmp_path)
    return tmp_path


def test_the_public_api_has_no_breaking_changes() -> None:
    assert api.check(PUBLIC, casty.__version__, api.SNAPSHOTS) == []


def test_the_committed_snapshots_cover_submodules_and_mixins(monkeypatch: pytest.MonkeyPatch) -> None:
    mixin = next(base for base in casty.DistributedActorSystem.__mro__[1:] if "lease" in vars(base))
    monkeypatch.delattr(mixin, "lease")
    public = {path: value for path, value in PUBLIC.items() if path != "casty.testing.Probe"}
    problems = api.check(public, casty.__version__, api.SNAPSHOTS)
    assert {problem.partition(":")[0] for problem in problems} == {
        "casty.DistributedActorSystem.lease",
        "casty.testing.Probe",
    }


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("def connect", "def _connect", "connect: Public object was removed"),
        ("def ask", "def _ask", "Client.ask: Public object was removed"),
        ("def close", "def _close", "Client.close: Public object was removed"),
        ("size: int", "pass", "Base.size: Public object was removed"),
        ("retry=True, ", "", "Client.ask(retry): Parameter was removed"),
        ("cluster: str", "", "connect(cluster): Parameter was removed"),
        ("TIMEOUT = 5.0", "TIMEOUT = 6.0", "Client.ask(timeout): Parameter default was changed"),
        ("close(self)", "close(self, now)", "Client.close(now): Parameter was added as required"),
        ("(_Mixin, Base)", "(_Mixin)", "Client: Base class was removed"),
    ],
)
def test_a_breaking_change_is_reported(snapshots: Path, old: str, new: str, problem: str) -> None:
    changed = library(LIBRARY.replace(old, new))
    for version in ("0.4.1", "0.5.0"):
        assert f"shop.{problem} since 0.4" in api.check(changed, version, snapshots)


def test_refactoring_and_additions_are_compatible(snapshots: Path) -> None:
    source = LIBRARY.replace("_Mixin", "_Closing").replace("TIMEOUT", "SECONDS")
    source = source.replace("retry=True", "key=None, retry=True")
    source += "Base.ask = Client.ask\ndel Client.ask\n"
    assert api.check(library(source, "shop.elsewhere"), "0.4.1", snapshots) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("def dial", "def _dial"),
        ("def leader", "def _leader"),
        (", urgent=False", ""),
        ("urgent=False", "urgent=True"),
    ],
)
def test_a_deprecation_allows_a_break_only_in_the_next_minor(snapshots: Path, old: str, new: str) -> None:
    changed = library(LIBRARY.replace(old, new))
    assert len(api.check(changed, "0.4.1", snapshots)) == 1
    assert api.check(changed, "0.5.0.dev0", snapshots) == []


def test_a_new_snapshot_does_not_hide_a_removal(snapshots: Path) -> None:
    changed = library(LIBRARY.replace("def connect", "def _connect"))
    api.write(changed, "0.5.0", snapshots)
    assert api.check(changed, "0.5.0", snapshots) == ["shop.connect: Public object was removed since 0.4"]
