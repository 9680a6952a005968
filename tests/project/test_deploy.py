"""The files in `casty/docs/deploy` match the code. `tools/dev deploy-check` runs them with real tools."""

import inspect
import re
from pathlib import Path

import pytest

from casty import ActorSystem
from casty.archive.shutdown import STOP_BACKUP_SECONDS, STOP_SEGMENTS_SECONDS
from casty.cli.arguments import parse
from casty.cli.node.settings import SETTINGS, Settings, settings_from
from casty.cluster.shutdown import Cutoff
from casty.monitoring.metrics import METRICS
from casty.network.connection import LINGER_SECONDS
from deploy_check import files, kubernetes, programs
from stress.nodes import CheckError

RESERVED_SECONDS = max(Cutoff) + LINGER_SECONDS + STOP_BACKUP_SECONDS + STOP_SEGMENTS_SECONDS
"""How much longer than `shutdown_timeout` a shutdown can take. A process manager must allow for both."""

DOCS = files.DEPLOY.parent


def settings_of(launch: files.Launch, command: str = "node") -> Settings:
    """Parse a deployment's settings, and fail on unknown variables, which `casty node` would
    silently ignore.
    """
    known = {setting.variable for setting in SETTINGS.values()}
    assert {name for name in launch.environment if name.startswith(("CASTY_", "CF_"))} <= known
    arguments = parse(launch.arguments)
    assert arguments.command == command
    return settings_from(arguments, launch.environment)


def test_the_rules_name_only_metrics_that_exist() -> None:
    """Prometheus accepts any metric name, so an alert with a misspelled one would never fire."""
    known = {f"casty_{name}" for name in METRICS}
    known |= {f"casty_{name}_bucket" for name, metric in METRICS.items() if metric.kind == "histogram"}
    named = set(re.findall(r"casty_\w+", files.text_of("alerts.yml")))
    assert named and named <= known


def test_each_alert_tells_the_operator_why_it_matters_and_what_to_do() -> None:
    assert files.rules()
    for rule in files.rules():
        assert all(rule["annotations"].get(key) for key in ("summary", "reason", "remedy")), rule["alert"]


@pytest.mark.parametrize(
    ("heading", "count"),
    [
        ("Install", 1),
        ("Deploy or grow", 1),
        ("Roll back", 1),
        ("Shrink", 1),
        ("Replace a volume", 1),
        ("Restore", 2),
    ],
)
def test_the_kubernetes_check_finds_its_commands_in_the_manual(heading: str, count: int) -> None:
    assert len(kubernetes.blocks_under(heading)) == count


@pytest.mark.parametrize("launch", [files.unit(), files.image()], ids=["unit", "image"])
def test_a_deployed_node_has_a_disk_fixed_ports_and_tls(launch: files.Launch) -> None:
    settings = settings_of(launch)
    assert (settings.persistence_dir or "").startswith("/var/lib/casty")
    assert (settings.host, settings.port, (settings.http or "")[-5:]) == ("0.0.0.0", 8001, ":9400")
    assert settings.tls is not None
    assert not settings.insecure


def test_the_worker_unit_takes_its_settings_from_the_environment() -> None:
    launch = files.unit("casty-worker.service")
    launch.environment.update(CASTY_APP="shop:work", CASTY_SEEDS="n1:8001")
    settings = settings_of(launch, "worker")
    assert (settings.app, settings.tls_cert) == ("shop:work", "/etc/casty/worker.pem")


@pytest.mark.parametrize(
    ("path", "setting"),
    [
        ("deploy/casty.service", "TimeoutStopSec="),
        ("deploy/chart/templates/_helpers.tpl", "terminationGracePeriodSeconds: "),
        ("operations/deploy.md", "--stop-timeout "),
        ("operations/restore.md", "--stop-timeout "),
    ],
)
def test_the_grace_period_covers_the_deadline_of_a_shutdown(path: str, setting: str) -> None:
    """[ACTOR-26] Otherwise SIGKILL could interrupt the saves or the archive's last upload."""
    shutdown_timeout = inspect.signature(ActorSystem).parameters["shutdown_timeout"].default
    periods = re.findall(rf"{setting}(\d+)", (DOCS / path).read_text())
    assert periods
    assert min(map(int, periods)) > shutdown_timeout + RESERVED_SECONDS


@pytest.mark.parametrize("unit", ["casty.service", "casty-worker.service"])
def test_units_let_the_process_read_its_own_metrics(unit: str) -> None:
    """Without /proc/stat, prometheus_client silently omits every `process_*` metric."""
    assert "ProcSubset=pid" not in (DOCS / "deploy" / unit).read_text().splitlines()


def test_the_manual_states_the_cutoffs_of_a_shutdown() -> None:
    page = (DOCS / "guides/application.md").read_text()
    *cutoffs, _connections = [int(seconds or 0) for seconds in re.findall(r"\| \*T\*(?: \+ (\d+))? \|", page)]
    assert cutoffs == list(Cutoff)
    assert f"`shutdown_timeout` plus {RESERVED_SECONDS:g} seconds" in page


def test_a_missing_program_is_an_error_that_says_how_to_install_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(CheckError, match=r"promtool is missing: apt-get .*\nhelm is missing: micromamba"):
        programs.require(["promtool", "helm"])
