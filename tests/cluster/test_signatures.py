"""The typed options match the constructors, and a misspelled option or a timeout raises a useful error."""

import inspect
import subprocess
import sys
import typing
from dataclasses import fields
from pathlib import Path
from typing import Any, get_type_hints

import pytest

import casty
from casty import ActorSystem, DistributedActorSystem, WaitTimeoutError
from casty.cluster.system import DistributedOptions
from casty.node.options import NodeOptions
from casty.system import SystemOptions
from casty.testing import Cluster
from tests.network.inside import node_of


def keyword_types(constructor: Any) -> dict[str, object]:
    parameters = inspect.signature(constructor, eval_str=True).parameters.values()
    return {each.name: each.annotation for each in parameters if each.kind is each.KEYWORD_ONLY}


def test_typed_options_match_the_constructors() -> None:
    local = keyword_types(ActorSystem.__init__)
    assert get_type_hints(SystemOptions) == local
    assert get_type_hints(DistributedOptions) == local | keyword_types(DistributedActorSystem.__init__)


def test_node_options_match_the_constructor() -> None:
    """Arguments are copied by name, so one without a field would be ignored, and a lone field would be None."""
    arguments = inspect.signature(DistributedActorSystem).parameters.keys()
    names = {field.name for field in fields(NodeOptions)}
    assert arguments - names == {"host", "port", "persistence_dir", "tls", "trusted_modules", "local_options"}
    assert names - arguments == {"listen", "accepts_connections", "directory", "random_seed"}


@pytest.mark.parametrize(("value", "is_on"), [("1", True), ("True", True), ("0", False), ("", False)])
def test_the_environment_can_turn_insecure_on_by_default(
    value: str, is_on: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CASTY_INSECURE", value)
    assert node_of(DistributedActorSystem("127.0.0.1", 0)).options.insecure is is_on
    assert node_of(DistributedActorSystem("127.0.0.1", 0, insecure=True)).options.insecure
    assert not node_of(DistributedActorSystem("127.0.0.1", 0, insecure=False)).options.insecure
    with pytest.raises(TypeError, match="insecure"):
        DistributedActorSystem("127.0.0.1", 0, insecure="no")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("option", "advice"),
    [
        ("clustr", "did you mean 'cluster'"),
        ("intercepter", "did you mean 'interceptor'"),
        ("zzz", "its options are .*tls"),
    ],
)
async def test_unknown_option_gets_a_suggestion(tmp_path: Path, option: str, advice: str) -> None:
    options: dict[str, Any] = {option: None}
    message = rf"\(\) got an unexpected keyword argument '{option}'; {advice}"
    with pytest.raises(TypeError, match=f"^DistributedActorSystem{message}"):
        ActorSystem.distributed("127.0.0.1", 0, **options)
    with pytest.raises(TypeError, match=f"^connect{message}"):
        casty.connect(["127.0.0.1:1"], **options)
    with pytest.raises(TypeError, match=f"^connect_blocking{message}"):
        casty.connect_blocking(["127.0.0.1:1"], **options)
    with pytest.raises(TypeError, match=f"^embedded{message}"):
        async with casty.embedded(tmp_path, print, **options):
            pass


async def test_waiting_without_a_quorum_raises_a_casty_error(cluster: Cluster) -> None:
    async def wait(system: DistributedActorSystem) -> None:
        with pytest.raises(WaitTimeoutError):
            async with system.lease("report", timeout=10):
                pass
        with pytest.raises(WaitTimeoutError):
            await system.wait_ready(1)

    await cluster.start(3)
    cluster.partition({"n1"}, {"n2", "n3"})
    await cluster.run_on("n1", wait)


def test_client_without_a_leader_raises_a_casty_error() -> None:
    with casty.connect_blocking(["127.0.0.1:1"]) as client, pytest.raises(WaitTimeoutError):
        client.wait_ready(0.01)


@pytest.mark.extended
def test_public_submodules_need_no_import() -> None:
    code = "import casty; print(casty.events.__name__, casty.types.__name__)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "casty.events casty.types\n"


@pytest.mark.parametrize(
    "name",
    ["distribute", "events", "health", "lease", "set_apply_callback", "set_snapshot_callbacks", "singleton"],
)
def test_the_annotations_of_a_node_s_methods_can_be_resolved(name: str) -> None:
    assert "return" in typing.get_type_hints(getattr(casty.DistributedActorSystem, name))
