"""Tests how `casty` reports misspelled commands, options, configuration keys and environment variables."""

import json
import re
import shlex
from collections.abc import Mapping
from pathlib import Path

import pytest

from casty.cli.arguments import parse
from casty.cli.exit_status import EXIT_USAGE
from casty.cli.main import main
from casty.cli.node.settings import SETTINGS, Settings, settings_from
from conformance.harness.node.contract import Launch
from tests.support import ROOT

SECRET = "hunter2"


def resolve(
    folder: Path, file: Mapping[str, object], environment: Mapping[str, str], command: str = "node"
) -> Settings:
    """Return the settings of a command with this configuration file and environment."""
    path = folder / "node.json"
    path.write_text(json.dumps(file))
    return settings_from(parse([command, "--config", str(path)]), environment)


@pytest.mark.parametrize("command", ["node", "worker", "status"])
@pytest.mark.parametrize(
    ("name", "setting"),
    [
        ("erase_evry", "erase_every"),
        ("archive_url", "archive"),
        ("backup_url", "archive"),
        ("persistent-path", "persistence_dir"),
        ("datadir", "persistence_dir"),
        ("cluster_size", "expected_cluster_size"),
        ("tls", "tls_cert"),
        ("ssl_key", "tls_key"),
    ],
)
def test_an_unknown_setting_is_refused_with_a_hint(
    name: str, setting: str, command: str, tmp_path: Path
) -> None:
    variable = f"CASTY_{name.upper()}"
    for file, environment, text in (
        ({name: SECRET}, {}, f"node.json: {name} is not a setting; did you mean {setting}?"),
        ({}, {variable: SECRET}, f"{variable} is not a setting; did you mean CASTY_{setting.upper()}?"),
    ):
        with pytest.raises(ValueError, match=re.escape(text)) as refusal:
            resolve(tmp_path, file, environment, command)
        assert SECRET not in str(refusal.value)


def test_one_error_names_every_unknown_setting_without_its_value(tmp_path: Path) -> None:
    file = {"storage": {SECRET: SECRET}, "\x1b[2J": 1, "tls": False}
    with pytest.raises(ValueError, match="is not a setting") as refusal:
        resolve(tmp_path, file, {"CASTY_SEED": SECRET, "casty_port": "1"})
    assert str(refusal.value).replace(f"{tmp_path / 'node.json'}: ", "") == (
        "CASTY_SEED is not a setting; did you mean CASTY_SEEDS? "
        "casty_port is not a setting; did you mean CASTY_PORT? "
        "storage is not a setting; see `casty node --help`. "
        "\\x1b[2J is not a setting; see `casty node --help`. "
        "tls is not a setting; did you mean tls_cert? Correct or remove them"
    )


def test_comments_and_empty_values_are_ignored(tmp_path: Path) -> None:
    file = {"_comment": "a", "$schema": "b", "//": "c", "# note": "d", "ssl": None, "tls": "", "port": 7}
    assert resolve(tmp_path, file, {"CASTY_SSL": ""}).port == 7


def test_the_variables_of_the_tools_and_deployments_are_accepted() -> None:
    """A node inherits these from whatever starts it."""
    folders = (".ci", "tools", "tests/support", "tests/chart", "tests/archive/s3", "casty/docs/deploy")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.is_file()]
    text = "".join(path.read_text("utf-8", "replace") for path in files if path.suffix != ".pyc")
    variables = set(re.findall(r"\bCASTY_\w+", text)) - {"CASTY_ADAPTER"}  # That one is a Python constant.
    variables -= {setting.variable for setting in SETTINGS.values()}
    assert "CASTY_TEST_SEEDS" in variables
    assert settings_from(parse(["node"]), dict.fromkeys(variables, "1")) == Settings()


def test_the_names_that_kubernetes_and_the_suite_set_are_accepted(tmp_path: Path) -> None:
    """[LAUNCH-1] The `CASTY_PORT` that Kubernetes sets for a service does not override the configured port."""
    environment = {"CF_ARCHIVE_OF_A_LATER_SUITE": "1"}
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
    assert resolve(tmp_path, file | {"port": 7}, environment).port == 7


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
