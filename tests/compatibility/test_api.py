"""The public API follows the compatibility policy, and the check finds each kind of breaking change."""

from pathlib import Path
from typing import Any

import pytest

import casty
from manual.api import PUBLIC
from tests.compatibility import api

pytestmark = pytest.mark.extended

LIBRARY = """
from typing import TypedDict, Unpack

TIMEOUT = 5.0

class _Options(TypedDict, total=False):
    cluster: str
    name: str

def connect(seeds, **options: Unpack[_Options]): ...

class _Mixin:
    def close(self): ...

class Base:
    size: int
    def __init__(self, limit=1): ...

class Client(_Mixin, Base):
    def ask(self, msg, timeout=TIMEOUT, *, retry=True): ...
"""


def library(source: str, module: str = "shop.private") -> api.Api:
    names: dict[str, Any] = {"__name__": module}
    exec(compile(source, module, "exec", dont_inherit=True), names)
    return {f"shop.{name}": names[name] for name in ("connect", "Base", "Client") if name in names}


@pytest.fixture
def snapshots(tmp_path: Path) -> Path:
    api.write(library(LIBRARY), "0.4.0", tmp_path)
    return tmp_path


def changelog(item: str, release: str = "Unreleased", section: str = "Breaking changes") -> str:
    return f"# Changelog\n\n## {release}\n\n### {section}\n\n- {item}\n"


def test_the_api_follows_the_policy() -> None:
    text = api.CHANGELOG.read_text(encoding="utf-8")
    assert api.check(PUBLIC, casty.__version__, api.SNAPSHOTS, text) == []


def test_the_committed_snapshots_cover_submodules_and_mixins(monkeypatch: pytest.MonkeyPatch) -> None:
    mixin = next(base for base in casty.DistributedActorSystem.__mro__[1:] if "lease" in vars(base))
    monkeypatch.delattr(mixin, "lease")
    public = {path: value for path, value in PUBLIC.items() if path != "casty.testing.Probe"}
    problems = api.check(public, casty.__version__, api.SNAPSHOTS, api.CHANGELOG.read_text(encoding="utf-8"))
    assert {problem.partition(":")[0] for problem in problems} == {
        "casty.Client.lease",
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
        (", *, retry=True", "", "Client.ask(retry): Parameter was removed"),
        ("cluster: str", "", "connect(cluster): Parameter was removed"),
        ("TIMEOUT = 5.0", "TIMEOUT = 6.0", "Client.ask(timeout): Parameter default was changed"),
        ("close(self)", "close(self, now)", "Client.close(now): Parameter was added as required"),
        ("limit=1", "limit=2", "Base.__init__(limit): Parameter default was changed"),
        ("(_Mixin, Base)", "(_Mixin)", "Client: Base class was removed"),
    ],
)
def test_a_breaking_change_is_reported_until_it_is_listed(
    snapshots: Path, old: str, new: str, problem: str
) -> None:
    changed = library(LIBRARY.replace(old, new))
    for version in ("0.4.1", "0.5.0"):
        assert f"shop.{problem} since 0.4" in api.check(changed, version, snapshots, "")

    subject = problem.partition(":")[0].replace(".__init__", "")
    remaining = api.check(changed, "0.4.0", snapshots, changelog(f"`{subject}` has changed."))
    assert f"shop.{problem} since 0.4" not in remaining


def test_refactoring_and_additions_are_compatible(snapshots: Path) -> None:
    source = LIBRARY.replace("_Mixin", "_Closing").replace("TIMEOUT", "SECONDS")
    source = source.replace("retry=True", "key=None, retry=True")
    source += "Base.ask = Client.ask\ndel Client.ask\n"
    assert api.check(library(source, "shop.elsewhere"), "0.4.1", snapshots, "") == []


@pytest.mark.parametrize(
    ("text", "is_listed"),
    [
        (changelog("`Client.ask` always retries.\n  Remove `retry=`."), True),
        (changelog("`Client.ask(retry)`", release="0.5.0 - 2027-01-01"), True),
        (changelog("`Client.ask(retry)`", release="0.4.1 - 2027-01-01"), False),
        (changelog("`Client.ask(retry)`", release="0.4.0 - 2027-01-01"), False),
        (changelog("`Client.ask(retry)`", section="Added"), False),
        (changelog("`Client.ask` does not retry."), False),
        (changelog("`Client.ask(retry_delay)`"), False),
        (changelog("`Server.ask(retry)`"), False),
        (changelog("`Client.ask(timeout)`\n- `connect(retry)`"), False),
    ],
)
def test_one_item_of_a_later_minor_version_must_name_the_break(
    snapshots: Path, text: str, is_listed: bool
) -> None:
    changed = library(LIBRARY.replace("retry=True", "key=None"))
    expected = [] if is_listed else ["shop.Client.ask(retry): Parameter was removed since 0.4"]
    assert api.check(changed, "0.5.0", snapshots, text) == expected


def test_a_new_snapshot_does_not_hide_a_removal(snapshots: Path) -> None:
    changed = library(LIBRARY.replace("def connect", "def _connect"))
    api.write(changed, "0.5.0", snapshots)
    assert api.check(changed, "0.5.0", snapshots, "") == ["shop.connect: Public object was removed since 0.4"]


@pytest.mark.parametrize(
    ("previous", "version", "text", "is_allowed"),
    [
        ("0.6.0", "1.0.0", changelog("`connect`", "1.0.0"), True),
        ("0.6.0", "1.0.0", "", False),
        ("0.6.0", "1.1.0", changelog("`connect`", "1.1.0"), False),
        ("1.0.0", "1.0.0", changelog("`connect`"), False),
        ("1.1.0", "1.2.0", changelog("`connect`") + changelog("`connect`", "1.1.0", "Deprecated"), False),
        ("1.2.0", "2.0.0", changelog("`connect`", "2.0.0"), True),
        ("1.2.0", "2.0.0.dev0", changelog("`connect`"), True),
        ("1.2.0", "2.0.0", changelog("`Client`", "2.0.0"), False),
        ("2.0.0", "2.0.0", changelog("`connect`"), False),
        ("2.0.0", "2.1.0", changelog("`connect`", "2.1.0"), False),
        ("1.2.0", "2.0.0", changelog("`connect`", "1.1.0", "Deprecated"), False),
        ("1.2.0", "1.2.1", changelog("`connect`", "1.2.1", "Breaking changes for safety"), True),
        ("1.2.0", "1.3.0", changelog("`connect`", "1.3.0", "Breaking changes for safety"), True),
        ("1.2.0", "1.3.0", changelog("`connect`", "1.2.0", "Breaking changes for safety"), False),
        ("1.2.0", "1.3.0", changelog("`connect`", "1.3.0", "Security"), False),
    ],
)
def test_after_1_0_a_removal_needs_a_major_release_that_lists_it(
    tmp_path: Path, previous: str, version: str, text: str, is_allowed: bool
) -> None:
    api.write(library(LIBRARY), previous, tmp_path)
    changed = library(LIBRARY.replace("def connect", "def _connect"))
    assert (api.check(changed, version, tmp_path, text) == []) is is_allowed


def test_a_minor_release_may_break_only_the_provisional_api(tmp_path: Path) -> None:
    stable, provisional = "casty.testing.Probe", "casty.workflow.GetHistory"
    api.write(PUBLIC, "1.3.0", tmp_path)
    changed = {path: value for path, value in PUBLIC.items() if path not in (stable, provisional)}

    def forbidden(version: str, item: str) -> set[str]:
        problems = api.check(changed, version, tmp_path, changelog(item, version))
        return {problem.partition(":")[0] for problem in problems}

    assert forbidden("1.4.0", "`Probe` and `GetHistory`") == {stable}
    assert forbidden("1.4.0", "`Probe`") == {stable, provisional}
    assert forbidden("1.3.1", "`Probe` and `GetHistory`") == {stable, provisional}


def test_making_a_method_async_is_a_breaking_change(tmp_path: Path) -> None:
    api.write(library(LIBRARY), "1.0.0", tmp_path)
    changed = library(LIBRARY.replace("def close", "async def close"))
    assert api.check(changed, "1.1.0", tmp_path, "") == [
        "shop.Client.close: `async` was added or removed since 1.0"
    ]
