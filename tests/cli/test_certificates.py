"""`casty certificates`: its files, and a real node that uses them."""

import io
import shutil
import ssl
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from casty import TLS
from casty.base.shell import shell_word
from casty.cli.main import main
from casty.network.revocations import read_revocations
from casty.network.tls import Certificates
from casty.network.x509 import Caller, read_pem
from tests.cli.commands import casty, casty_until
from tests.conformance.test_certificates import shake_hands
from tests.processes.nodes import ALONE, node
from tests.support.tls import authority


def make(folder: Path, words: str) -> int:
    verb, *options = words.split()
    return main(["certificates", verb, str(folder), *options])


def meet(folder: Path, dialler: str, listener: str) -> None:
    """Complete a TLS handshake between two certificates, with strict verification and host name checks."""
    one, other = (
        TLS(folder / f"{name}.pem", folder / f"{name}.key", folder / "ca.pem", check_hostname=True)
        for name in (dialler, listener)
    )
    contexts = one.client_context(), other.server_context()
    for context in contexts:
        context.verify_flags |= ssl.VERIFY_X509_STRICT
    assert shake_hands(*contexts)


def test_renewal_and_a_new_authority_keep_all_keys(tmp_path: Path) -> None:
    """During the rotation in security.md, old and new certificates work together until the last step."""
    hosts = "--host 127.0.0.1 {name}.casty.svc"
    assert make(tmp_path, f"issue --member n1 n2 --client web {hosts}") == 0
    keys = {path: path.read_bytes() for path in tmp_path.rglob("*.key")}
    assert len(keys) == 4
    if sys.platform != "win32":  # Windows has no file modes
        assert {path.stat().st_mode & 0o777 for path in keys} == {0o600}
    assert b"n2.casty.svc" in read_pem((tmp_path / "n2.pem").read_bytes())[0].signed
    meet(tmp_path, "web", "n1")
    assert make(tmp_path, "new-authority") == 0
    assert make(tmp_path, f"issue --member n1 --client web {hosts}") == 0
    meet(tmp_path, "n1", "n2")
    meet(tmp_path, "n2", "web")
    assert make(tmp_path, "drop-old-authorities") == 0
    meet(tmp_path, "web", "n1")
    with pytest.raises(ssl.SSLCertVerificationError):
        meet(tmp_path, "n1", "n2")
    assert keys == {path: path.read_bytes() for path in keys}


def is_revoked(folder: Path, name: str) -> bool:
    """Return whether the node n1 would refuse the key in `name`.pem, if the newest CA had signed it."""
    tls = TLS(folder / "n1.pem", folder / "n1.key", folder / "ca.pem")
    chain = [read_pem((folder / f"{name}.pem").read_bytes())[0], read_pem(Path(tls.ca).read_bytes())[-1]]
    why = Certificates(tls, lambda text, is_problem: None).distrust(Caller.of(chain))
    return why is not None and "revoked" in why


@pytest.mark.extended
def test_renewal_and_rotation_do_not_revive_a_revoked_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert make(tmp_path, "issue --member n1 --client web") == 0
    shutil.copy(tmp_path / "web.pem", tmp_path / "stolen.pem")
    assert make(tmp_path, "issue --client web") == 0
    assert not is_revoked(tmp_path, "stolen")
    for words in ("revoke web", "revoke web", "new-authority", "issue --member n1", "drop-old-authorities"):
        assert make(tmp_path, words) == 0
        assert is_revoked(tmp_path, "stolen"), words
    assert (tmp_path / "ca.pem").read_text(encoding="utf-8").count("casty-revoked") == 1

    assert make(tmp_path, "issue --client other web") == 64
    assert "revoked key; omit web" in capsys.readouterr().err
    assert not (tmp_path / "other.pem").exists()
    (tmp_path / "web.key").unlink()
    assert make(tmp_path, "issue --client web") == 0
    assert [is_revoked(tmp_path, name) for name in ("stolen", "web", "n1")] == [True, False, False]


def test_revoking_a_member_needs_confirmation_and_can_spare_its_replacement(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert make(tmp_path, "issue --member n1 n2") == 0
    for name in ("n1", "n2"):
        (tmp_path / f"{name}.key").unlink()
    assert make(tmp_path, "issue --member n1 n2") == 0
    old_n1, old_n2 = sorted(path.stem for path in tmp_path.glob("*.old-*.pem"))
    assert f"casty certificates revoke {shell_word(str(tmp_path))} {old_n1}" in capsys.readouterr().out

    monkeypatch.setattr("sys.stdin", io.StringIO("no\nyes\n"))
    assert make(tmp_path, f"revoke {old_n1}") == 1
    assert "Install a replacement" in capsys.readouterr().out
    assert not is_revoked(tmp_path, old_n1)
    assert make(tmp_path, f"revoke {old_n1}") == 0
    assert make(tmp_path, "revoke n2 --yes") == 0
    assert [name for name in ("n1", old_n1, "n2", old_n2) if not is_revoked(tmp_path, name)] == ["n1"]


def test_a_key_of_another_authority_can_be_revoked(tmp_path: Path) -> None:
    ca = authority(tmp_path)
    for name in ("n1", "web"):
        tls = ca.issue(name, role="client")
        shutil.copy(tls.cert, tmp_path / f"{name}.pem")
        shutil.copy(tls.key, tmp_path / f"{name}.key")
    assert make(tmp_path, "revoke web") == 0
    assert [is_revoked(tmp_path, name) for name in ("web", "n1")] == [True, False]
    assert not list(tmp_path.glob("authorities/*.key"))
    (tmp_path / "n1.pem").unlink()
    assert make(tmp_path, "revoke n1") == 0


@pytest.mark.parametrize("origin", ["issued", "seen"])
def test_deleted_certificates_keep_their_limits_and_can_be_revoked(
    origin: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-134] This includes the certificates of 0.6, which kept no copies, once a command has seen them."""
    assert make(tmp_path, "issue --member n1") == 0
    assert make(tmp_path, "issue --worker mail --only job:Mail") == 0
    if origin == "seen":
        shutil.rmtree(tmp_path / "authorities/issued")
        (tmp_path / "both.pem").write_bytes(b"".join(path.read_bytes() for path in tmp_path.glob("n1.*")))
        assert make(tmp_path, "issue") == 0
        assert b"PRIVATE KEY" not in (tmp_path / "authorities/issued/both.pem").read_bytes()

    key_hashes = set[str]()
    for words in ("issue --worker mail", "issue --worker mail", "revoke mail"):
        holder = Caller.of(read_pem((tmp_path / "mail.pem").read_bytes()))
        assert holder.scope is not None
        assert holder.scope.entries == {"job:Mail"}
        key_hashes |= holder.key_hashes
        for path in list(tmp_path.glob("mail.*")):
            path.unlink()
        assert make(tmp_path, "issue --administrator mail") == 64
        assert make(tmp_path, words) == 0
    assert len(key_hashes) == 3
    assert read_revocations((tmp_path / "ca.pem").read_bytes()).keys() == key_hashes

    (tmp_path / "n1.pem").unlink()
    monkeypatch.setattr("sys.stdin", io.StringIO("no\n"))
    assert make(tmp_path, "revoke n1") == 1


def test_neither_an_old_file_nor_a_damaged_copy_lifts_limits(tmp_path: Path) -> None:
    file = tmp_path / "web.pem"
    assert make(tmp_path, "issue --client web") == 0
    unlimited = file.read_bytes()
    (tmp_path / "web.key").unlink()
    assert make(tmp_path, "revoke web") == 0
    assert make(tmp_path, "issue --client web --only order") == 0
    file.write_bytes(unlimited)
    assert make(tmp_path, "issue --client web") == 0
    assert Caller.of(read_pem(file.read_bytes())).scope is not None

    file.unlink()
    (tmp_path / "authorities/issued/web.pem").write_bytes(b"")
    assert make(tmp_path, "issue --client web") == 64


def test_limits_survive_renewal_and_can_only_be_widened(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-134] A refused command writes nothing, even for the names that it could have issued."""

    def limits(name: str) -> set[str] | None:
        scope = Caller.of(read_pem((tmp_path / f"{name}.pem").read_bytes())).scope
        return None if scope is None else set(scope.entries)

    assert make(tmp_path, "issue --member n1 --client web") == 0
    assert make(tmp_path, "issue --worker mail --only order job:Mail") == 0
    assert make(tmp_path, "new-authority") == 0
    capsys.readouterr()
    assert make(tmp_path, "issue --member n1 --client web --worker mail") == 0
    assert "worker, limited to 'job:Mail', 'order', until" in capsys.readouterr().out
    assert [limits(name) for name in ("n1", "web", "mail")] == [None, None, {"order", "job:Mail"}]

    files = {path: path.read_bytes() for path in tmp_path.rglob("*.*")}
    for words, text in (
        ("issue --client new web --only order", "deploy it, and then run: casty certificates revoke "),
        ("issue --worker mail --only order user", "allows 'job:Mail', 'order', and would stay valid"),
        ("issue --administrator mail", "the role administrator cannot be"),
        ("issue --member n2 --client new --only order", "cannot limit members"),
        ("issue --only order", "needs --client or --worker"),
        *((f"issue --client new --only {entry}", f"has {entry!r}") for entry in ("order/7", "$lease", "job:")),
    ):
        assert (make(tmp_path, words), text in capsys.readouterr().err) == (64, True), words
    assert files == {path: path.read_bytes() for path in tmp_path.rglob("*.*")}

    assert make(tmp_path, "issue --worker mail --only order user job:Mail") == 0
    assert limits("mail") == {"order", "user", "job:Mail"}

    assert make(tmp_path, "revoke mail web") == 0
    for name in ("mail", "web"):
        (tmp_path / f"{name}.key").unlink()
    assert make(tmp_path, "issue --worker mail --client web --only order") == 0
    assert limits("mail") == limits("web") == {"order"}


def test_usage_errors_are_explained(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert make(tmp_path, "issue --member n1") == 0
    (tmp_path / "both.pem").write_bytes((tmp_path / "n1.key").read_bytes())
    (tmp_path / "other.key").write_text("nonsense")
    for folder, words, status, text in (
        (tmp_path, "issue --member a --client a", 64, "names must be unique"),
        (tmp_path, "issue --member ca", 64, "not 'ca' or 'authorities'"),
        (tmp_path, "issue --member N1", 64, "only in case"),
        (tmp_path, "issue --member ../a", 64, "a name is"),
        (tmp_path, "revoke n2", 64, "there is no certificate in"),
        (tmp_path, "revoke ca", 64, "cannot revoke 'ca'"),
        (tmp_path, "revoke n1 --yes", 0, ""),
        (tmp_path, "issue --member n1", 64, "for a revoked key"),
        (tmp_path / "typo", "drop-old-authorities", 64, "has no certificate authority"),
        (tmp_path, "issue --days 0", 64, "--days is 0"),
        (tmp_path, "issue --member both", 64, "never overwritten"),
        (tmp_path, "issue --member other", 64, "elliptic-curve key"),
        (tmp_path / "n1.pem", "issue", 74, "n1.pem"),
    ):
        assert (make(folder, words), text in capsys.readouterr().err) == (status, True), words
    (tmp_path / "authorities").rename(tmp_path / "away")
    assert (
        make(tmp_path, "issue --member n2"),
        "restore the authority's files" in capsys.readouterr().err,
    ) == (
        64,
        True,
    )
    monkeypatch.setattr("casty.cli.main.find_spec", lambda name: None)
    assert (make(tmp_path, "issue"), "pip install cryptography" in capsys.readouterr().err) == (127, True)


@pytest.mark.extended
@pytest.mark.processes
async def test_the_commands_obey_the_roles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """[HELLO-9] [HELLO-15] Commands need no node id, and the status warns of a short-lived certificate only
    near its expiry.
    """
    folder, file = tmp_path / "tls", str(tmp_path / "backup")
    assert make(folder, "issue --member n1 --client web --administrator ops --days 7") == 0

    def tls(name: str) -> list[str]:
        files = {"cert": f"{name}.pem", "key": f"{name}.key", "ca": "ca.pem"}
        return [f"--tls-{option}={folder / file}" for option, file in files.items()]

    async with node(tmp_path, *ALONE, *tls("n1"), "--tls-check-node-id") as n1:
        await n1.ready()
        await casty_until(0, "status", n1.listen, *tls("web"))
        monkeypatch.setattr("casty.cli.admin.certificates.BACKDATE", timedelta(6))
        assert make(folder, "issue --member n1 --days 1") == 0
        status = await casty_until(1, "status", n1.listen, *tls("web"))
        assert "n1 needs a new certificate. It has a TLS certificate that expires in" in status.out
        restarted = await casty_until(0, "status", "--restarted", "n1", n1.listen, *tls("web"))
        assert "n1 needs a new certificate" in restarted.out
        refused, done = [
            await casty("backup", "create", file, "--seeds", n1.listen, *tls(who)) for who in ("web", "ops")
        ]
        assert (refused.status, "needs the role administrator" in refused.err) == (1, True)
        assert (done.status, done.err) == (0, "")
