"""The command line of `tools/dev deploy-check`, which runs the selected checks in sequence."""

from __future__ import annotations

import argparse
import shutil
import tempfile
from pathlib import Path
from typing import Final

from casty.cli.console import complain, program
from deploy_check import files, live, programs, static
from stress.nodes import CheckError

CHECKS: Final = {
    "rules": (static.check_rules, ["promtool"]),
    "systemd": (static.check_unit, ["systemd-analyze"]),
    "kubernetes": (static.check_kubernetes, ["etcd", "kube-apiserver", "kubectl"]),
    "alerts": (live.check_alerts, ["prometheus", "promtool", "mount"]),
}
"""The function and the required programs of each check, by name."""


@program
def main() -> int:
    """Run the selected checks. At the first failure, keep its logs and return exit status 1."""
    parser = argparse.ArgumentParser(
        prog="tools/dev deploy-check", description="Checks casty/docs/deploy.", allow_abbrev=False
    )
    parser.add_argument("check", nargs="*", help=f"{', '.join(CHECKS)} (default: all)")
    parser.add_argument("--write", action="store_true", help="only regenerate the alerts page")
    arguments = parser.parse_args()
    if unknown := set(arguments.check) - set(CHECKS):
        parser.error(f"unknown checks: {', '.join(sorted(unknown))}")
    if arguments.write:
        files.PAGE.write_text(files.page(), encoding="utf-8")
        return 0
    chosen = {name: CHECKS[name] for name in CHECKS if name in (arguments.check or CHECKS)}
    folder = None
    try:
        programs.require(name for _, needed in chosen.values() for name in needed)
        for name, (check, _) in chosen.items():
            folder = Path(tempfile.mkdtemp(prefix=f"casty-{name}-"))
            check(folder)
            shutil.rmtree(folder)
            print(f"{name}: passed", flush=True)
    except CheckError as error:
        complain(f"{error}\nThe logs are in {folder}." if folder else str(error))
        return 1
    return 0
