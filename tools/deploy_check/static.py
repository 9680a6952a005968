"""Deployment checks that need no running node."""

import sys
from pathlib import Path
from typing import Final

from deploy_check.files import DEPLOY, text_of
from deploy_check.programs import run
from stress.nodes import CheckError

EXPOSURE_MAX: Final = 13
"""The highest acceptable exposure score from `systemd-analyze security`, on a scale from 0 to 100."""


def check_rules(folder: Path) -> None:
    """Check that promtool accepts the alert rules, and that they pass their unit tests."""
    run("promtool", "check", "rules", "--lint-fatal", DEPLOY / "alerts.yml")
    run("promtool", "test", "rules", DEPLOY / "alerts.test.yml")


def check_unit(folder: Path) -> None:
    """Check that systemd accepts each unit without a warning, and rates its sandbox as strict enough."""
    for source in sorted(DEPLOY.glob("*.service")):
        unit = folder / source.name
        unit.write_text(text_of(unit.name).replace("/opt/casty", sys.prefix), encoding="utf-8")
        warnings = [line for line in run("systemd-analyze", "verify", unit).splitlines() if unit.name in line]
        if warnings:
            raise CheckError("\n".join(warnings))  # an unknown key is only a warning
        run("systemd-analyze", "security", "--offline=true", f"--threshold={EXPOSURE_MAX}", unit)
