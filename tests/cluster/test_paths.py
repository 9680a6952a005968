"""Paths keep their meaning when the working directory changes."""

import os
import subprocess
import sys
from pathlib import Path, PurePosixPath
from typing import Any

import pytest

from casty import TLS, DistributedActorSystem
from casty.base.platform import absolute
from casty.cli.arguments import parse
from casty.cli.node.settings import settings_from
from casty.raft.types import NodeId
from casty.storage.files import FileStorage
from tests.cluster.harness import until
from tests.network.inside import node_of
from tests.support import ROOT
from tests.support.tls import authority


class Given:
    """A path-like object that is neither a string nor a `pathlib` path."""

    def __fspath__(self) -> str:
        return "store"


FORMS = ("store", "./store", Path("store"), PurePosixPath("store"), Given())


@pytest.mark.parametrize("given", FORMS, ids=lambda form: type(form).__name__)
async def test_node_keeps_its_data_directory_after_chdir(
    given: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LAUNCH-6: Files created after a `chdir` go to the original directory, where a restart finds them."""
    here = tmp_path / "here"
    elsewhere = tmp_path / "elsewhere"
    here.mkdir()
    elsewhere.mkdir()
    applied: list[Any] = []

    def system() -> DistributedActorSystem:
        made = DistributedActorSystem(
            "127.0.0.1",
            0,
            expected_cluster_size=1,
            node_id="n1",
            persistence_dir=given,
            heartbeat_interval=0.03,
            election_timeout=0.1,
        )
        made.set_apply_callback(applied.append)
        made.set_snapshot_callbacks(lambda: bytes(len(applied)), applied.extend)
        return made

    monkeypatch.chdir(here)
    first = system()
    monkeypatch.chdir(elsewhere)
    async with first:
        await until(lambda: first.is_leader)
        for number in range(5):
            assert await first.append_command(number)
        monkeypatch.chdir(tmp_path)
        assert await first.create_snapshot()
        assert await first.append_command("after")
    assert sorted(os.listdir(tmp_path)) == ["elsewhere", "here"]
    assert os.listdir(elsewhere) == []
    assert sum(name.endswith(".snap") for name in os.listdir(here / "store")) == 1
    applied.clear()
    monkeypatch.chdir(here)
    async with system() as again:
        await until(lambda: again.is_leader)
        assert await again.append_command("last")
    assert applied == [0] * 5 + ["after", "last"]


def test_file_storage_keeps_its_relative_directory_after_chdir(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """STORE-1."""
    monkeypatch.chdir(tmp_path)
    store = FileStorage.open("store", NodeId("n1"))
    monkeypatch.chdir("/")
    store.load()
    store.close()
    assert (tmp_path / "store" / "0000000001.open").exists()


def test_relative_certificate_paths_survive_chdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Relative certificate paths survive a `chdir`, which matters because the files are read again later."""
    issued = authority(tmp_path).issue("n1")
    monkeypatch.chdir(tmp_path)
    cert, key, ca = (os.path.relpath(path) for path in (issued.cert, issued.key, issued.ca))
    tls = TLS(cert, key, ca)
    monkeypatch.chdir("/")
    for context in (tls.server_context(), tls.client_context()):
        assert context.cert_store_stats()["x509_ca"] == 1
    with pytest.raises(ValueError, match="ca must be a path, not ''"):
        TLS(cert, key, "")


def test_a_tilde_is_the_home_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Casty expands `~` itself, because no shell does so in a settings file or in `--option=~/path`."""
    monkeypatch.setenv("USERPROFILE" if sys.platform == "win32" else "HOME", str(tmp_path))
    assert absolute("~/store") == tmp_path / "store"
    assert absolute("~") == tmp_path
    monkeypatch.chdir(tmp_path)
    assert absolute("a/~") == tmp_path / "a" / "~"
    assert absolute("./~") == tmp_path / "~"
    (tmp_path / "settings.json").write_text("{}")
    arguments = parse(["node", "--persistence-dir=~/store", "--config=~/settings.json"])
    assert settings_from(arguments, {}).persistence_dir == "~/store"
    words = "must be a path, not '~no-such-user/x': there is no such home directory"
    with pytest.raises(ValueError, match=f"^persistence_dir {words}"):
        DistributedActorSystem("127.0.0.1", 0, persistence_dir="~no-such-user/x")
    with pytest.raises(ValueError, match=f"^CASTY_PERSISTENCE_DIR: {words}"):
        settings_from(parse(["node"]), {"CASTY_PERSISTENCE_DIR": "~no-such-user/x"})


@pytest.mark.parametrize(
    ("given", "error", "words"),
    [
        ("", ValueError, "persistence_dir must be a path, not ''"),
        ("a\0b", ValueError, r"persistence_dir must be a path, not 'a\\x00b'"),
        (b"store", TypeError, "persistence_dir must be a str or Path, not b'store'"),
    ],
)
def test_an_invalid_path_is_refused_at_once(given: Any, error: type[Exception], words: str) -> None:
    """The constructor rejects an invalid path, instead of failing at startup or using the working directory."""
    with pytest.raises(error, match=words):
        DistributedActorSystem("127.0.0.1", 0, persistence_dir=given)


GONE = """
import os, sys, tempfile
place = tempfile.mkdtemp()
os.chdir(place)
os.rmdir(place)
os.execv(sys.argv[1], sys.argv[1:])
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("program", "words"),
    [
        (("casty", "node", "--persistence-dir", "x"), "--persistence-dir: must be absolute, not 'x': "),
        (("casty", "node", "--config", "x"), "must be absolute, not 'x': "),
        (("casty", "demo", "--plain", "--keep", "x"), "--keep must be absolute, not 'x': "),
        (("conformance", "run", "--", "casty", "node"), ""),
        (("conformance", "replay", "x"), ""),
    ],
)
def test_commands_report_a_deleted_working_directory(program: tuple[str, ...], words: str) -> None:
    """If the working directory was deleted, each command says so in one line and exits with status 64."""
    command = [sys.executable, "-c", GONE, sys.executable, "-m", *program]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    ended = subprocess.run(command, capture_output=True, text=True, timeout=200, env=environment, check=False)
    assert (ended.returncode, ended.stderr.count("\n")) == (64, 1), ended.stderr
    assert f"{words}the working directory no longer exists" in ended.stderr


@pytest.mark.platforms("linux", "darwin", reason="Windows cannot remove the working directory")
def test_an_absolute_path_needs_no_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    assert node_of(DistributedActorSystem("127.0.0.1", 0)).options.directory is None
    store = tmp_path / "store"
    assert node_of(DistributedActorSystem("127.0.0.1", 0, persistence_dir=store)).options.directory == store
