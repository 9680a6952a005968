"""The command line of `tools/dev deploy-check`, which runs the selected checks in sequence."""

import argparse
import shutil
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from casty.cli.console import complain, program
from deploy_check import kubernetes, live, programs, static
from stress.nodes import CheckError

CHECKS: Final[dict[str, tuple[Callable[[Path], None], list[str]]]] = {
    "rules": (static.check_rules, ["promtool"]),
    "systemd": (static.check_unit, ["systemd-analyze"]),
    "alerts": (live.check_alerts, ["prometheus", "promtool", "mount"]),
}
"""The function and the required programs of each default check, by name."""


@program
def main() -> int:
    """Run the selected checks. At the first failure, keep its logs and return exit status 1."""
    parser = argparse.ArgumentParser(
        prog="tools/dev deploy-check", description="Checks casty/docs/deploy.", allow_abbrev=False
    )
    parser.add_argument("check", nargs="*", help=f"{', '.join(CHECKS)} (the defaults), or kubernetes")
    group = parser.add_argument_group("required for kubernetes")
    group.add_argument("--kubeconfig", type=Path, metavar="FILE", help="the cluster to create a namespace in")
    group.add_argument("--image", metavar="REPOSITORY:TAG", help="the shop's image, available to that cluster")
    group.add_argument(
        "--archive-env", type=Path, metavar="FILE", help="CASTY_ARCHIVE and the variables of a scratch bucket"
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.check) - {*CHECKS, "kubernetes"}:
        parser.error(f"unknown checks: {', '.join(sorted(unknown))}")
    chosen = {name: CHECKS[name] for name in CHECKS if name in (arguments.check or CHECKS)}
    options = {name: getattr(arguments, name) for name in ("kubeconfig", "image", "archive_env")}
    if "kubernetes" in arguments.check or any(options.values()):
        if not all(options.values()):
            parser.error("the kubernetes check needs --kubeconfig, --image and --archive-env")
        chosen["kubernetes"] = (partial(kubernetes.check_kubernetes, **options), ["helm", "kubectl"])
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
