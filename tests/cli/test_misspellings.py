"""Tests how `casty` reports misspelled commands, options, configuration keys and environment variables."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from casty.cli.arguments import parse
from casty.cli.exit_status import EXIT_USAGE
from casty.cli.main import main
from casty.cli.node.settings import FILE_KEYS, Settings, Sources
from casty.node.unknown_settings import CRITICAL, intended_setting
from conformance.harness.node.contract import Launch

SECRET = "hunter2"
TLS = {"tls_cert": "a", "tls_key": "b", "tls_ca": "c"}


def resolve(
    folder: Path, file: Mapping[str, object], environment: Mapping[str, str], command: str = "node"
) -> tuple[Settings, list[str]]:
    """Return the settings and the warnings of a command with this configuration file and environment."""
    path = folder / "node.json"
    path.write_text(json.dumps(file))
    warnings: list[str] = []
    settings = Sources(parse([command, "--config", str(path)]), environment).resolve(warnings.append)
    return settings, [warning.replace(f"{path}: ", "") for warning in warnings]


def typos(name: str) -> Iterator[str]:
    """Yield `name` with each letter dropped, doubled, replaced, and swapped with the next."""
    for at, letter in enumerate(name):
        before, after = name[:at], name[at + 1 :]
        yield from (before + after, before + 2 * letter + after, f"{before}x{after}")
        yield before + after[:1] + letter + after[1:]


@pytest.mark.extended
@pytest.mark.parametrize("setting", CRITICAL)
def test_every_typo_of_a_critical_setting_is_recognized(setting: str) -> None:
    """Every one-letter typo of a setting that protects data, such as `archive`, is traced to that setting.

    A typo of one TLS file setting may be attributed to another, because all three must be set together.
    """
    expected = TLS if setting in TLS else {setting}
    assert [typo for typo in typos(setting) if intended_setting(typo, FILE_KEYS) not in expected] == []


@pytest.mark.parametrize(
    ("name", "setting"),
    [
        ("archive_url", "archive"),
        ("achive_dir", "archive"),
        ("archive_data", "archive"),
        ("s3Archive", "archive"),
        ("backup_url", "archive"),
        ("persistence", "persistence_dir"),
        ("persistent-path", "persistence_dir"),
        ("datadir", "persistence_dir"),
        ("tls", "tls_cert"),
        ("ssl_keyfile", "tls_key"),
        ("ca_cert", "tls_ca"),
        ("tls_verify_node_id", "tls_check_node_id"),
    ],
)
def test_a_near_miss_is_refused_unless_the_setting_is_set(name: str, setting: str, tmp_path: Path) -> None:
    variable = f"CASTY_{name.upper()}"
    for file, environment, text in (
        ({name: SECRET}, {}, f"{name} is not a setting; did you mean {setting}?"),
        ({}, {variable: SECRET}, f"{variable} is not a setting; did you mean CASTY_{setting.upper()}?"),
    ):
        with pytest.raises(ValueError, match=re.escape(text)) as refusal:
            resolve(tmp_path, file, environment)
        assert SECRET not in str(refusal.value)
        _, (warning,) = resolve(tmp_path, {**file, **dict.fromkeys(CRITICAL, "1")}, environment)
        assert "is ignored; did you mean" in warning
        assert SECRET not in warning


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ({"tls": {"key": SECRET}}, r"tls\.key is not a setting; did you mean tls_key\?"),
        ({"storage": {"port": 1, "archive": SECRET}}, r"storage\.archive is .* did you mean archive\?"),
        ({"casty": {"data": {"dir": SECRET}}}, r"casty\.data\.dir is .* did you mean persistence_dir\?"),
    ],
)
def test_a_nested_critical_setting_is_refused(file: dict[str, object], text: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=text):
        resolve(tmp_path, file, {})


def test_other_unknown_settings_warn_without_their_values(tmp_path: Path) -> None:
    file = {
        "archive_day": 3,
        "cluster_size": 3,
        "tls": False,
        "active": True,
        "tokens": {SECRET: SECRET},
        "\x1b[2J": 1,
        "ssl": None,
    }
    _, warnings = resolve(tmp_path, file, {"CASTY_SEED": SECRET, "CASTY_NEWER": SECRET, "CASTY_SSL": ""})
    assert warnings == [
        "CASTY_SEED is not a setting, and is ignored; did you mean CASTY_SEEDS?",
        "archive_day is not a setting, and is ignored; did you mean archive_days?",
        "cluster_size is not a setting, and is ignored; did you mean expected_cluster_size?",
        "tls is not a setting, and is ignored; did you mean tls_cert?",
        "ignoring unknown settings: CASTY_NEWER, active, tokens, \\x1b[2J",
    ]


def test_a_rollback_accepts_newer_settings_of_the_features_in_use(tmp_path: Path) -> None:
    newer = {"archive_compression": "zstd", "tls_min_version": "1.3", "tls_check_expiry": True}
    _, warnings = resolve(tmp_path, {"archive": "s3://a/b", **TLS, **newer}, {})
    assert len(warnings) == len(newer)


def test_a_command_ignores_near_misses_of_settings_that_it_does_not_read(tmp_path: Path) -> None:
    assert resolve(tmp_path, {"archive_url": "a"}, {}, "status")[1] == []
    with pytest.raises(ValueError, match="did you mean CASTY_TLS_CERT"):
        resolve(tmp_path, {}, {"CASTY_TLS_CRT": "a"}, "worker")


def test_kubernetes_the_suite_and_the_tools_cause_no_warning(tmp_path: Path) -> None:
    """[LAUNCH-1] Names set by Kubernetes, the conformance suite or our tools are not reported as typos.

    The `CASTY_PORT` that Kubernetes sets for a service does not override the configured port either.
    """
    environment = {"CASTY_PYTHON": "python3.13", "CASTY_TEST_SEEDS": "6", "CF_ARCHIVE_OF_A_LATER_SUITE": "1"}
    for service in ("CASTY", "CASTY_ARCHIVE", "CASTY_TLS"):
        environment |= {
            f"{service}_SERVICE_HOST": "10.0.0.1",
            f"{service}_SERVICE_PORT": "8001",
            f"{service}_SERVICE_PORT_HTTP": "9400",
            f"{service}_PORT": "tcp://10.0.0.1:8001",
            f"{service}_PORT_8001_TCP": "tcp://10.0.0.1:8001",
            f"{service}_PORT_8001_TCP_PORT": "8001",
        }
    Launch(node_id="n1", data_dir="").write(tmp_path / "suite.json")
    file = json.loads((tmp_path / "suite.json").read_text(encoding="utf-8"))
    settings, warnings = resolve(tmp_path, file | {"port": 7}, environment)
    assert (settings.port, warnings) == (7, [])


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("staus", "casty: unknown command 'staus'; did you mean 'status'?"),
        ("certs", "casty: unknown command 'certs'; did you mean 'certificates'?"),
        ("node --insec", "casty node: unknown option '--insec'; did you mean '--insecure'?"),
        ("backup verfy file", "casty backup: unknown command 'verfy'; did you mean 'verify'?"),
        (
            "certificates revok --client a",
            "casty certificates: unknown command 'revok'; did you mean 'revoke'?",
        ),
        (
            "backup out.bak",
            "casty backup: unknown command 'out.bak'; expected one of: create, verify, list, take-over",
        ),
        ("--fly", "casty: unknown option '--fly'; see `casty --help`"),
        ("--verison", "casty: unknown option '--verison'; did you mean '--version'?"),
        ("actors lsit", "casty actors: unknown command 'lsit'; did you mean 'list'?"),
        ("actors list --prefx a", "casty actors list: unknown option '--prefx'; did you mean '--prefix'?"),
        (
            f"node --data-dir={SECRET}",
            "casty node: unknown option '--data-dir'; did you mean '--persistence-dir'?",
        ),
        ("dev a:b --log-level warn", "casty dev: unknown value 'warn'; did you mean 'warning'?"),
    ],
)
def test_a_misspelled_command_line_gets_a_suggestion(
    line: str, error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        parse(line.split())
    assert (ended.value.code, capsys.readouterr().err) == (EXIT_USAGE, f"{error}\n")


@pytest.mark.parametrize(
    "line",
    [
        "backup file",
        "backup --seeds=a:1 'my file;'",
        "backup file --ver --seeds a:1",
        "backup --list dir --chain 2",
        "backup s3://b/p",
        "backup --take-over ID dir",
        "certificates tls",
        "certificates --days 7 tls --member a b",
        "certificates tls --drop-old-authorities",
        "certificates tls --client c --new-authority --revoke a b --yes",
        # The value of an option must not be taken for the verb.
        "certificates --client issue tls",
    ],
)
def test_a_command_without_its_verb_does_nothing_and_fails(
    line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    words = shlex.split(line)
    with pytest.raises(SystemExit) as ended:
        main(words)
    assert ended.value.code == EXIT_USAGE
    assert not list(tmp_path.iterdir())
    assert capsys.readouterr().err.startswith(f"casty {words[0]}: unknown ")


def test_an_option_may_separate_two_node_ids_but_a_third_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    words = ["members", "replace", "n3", "--seeds", "n1:8001", "n4"]
    parsed = parse(words)
    assert (parsed.old, parsed.new) == ("n3", "n4")

    with pytest.raises(SystemExit) as refusal:
        parse([*words, "n5"])
    assert refusal.value.code == EXIT_USAGE
    assert "unrecognized arguments: n5" in capsys.readouterr().err
