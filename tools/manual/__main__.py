"""Builds the site in build/site. A warning, a broken link or a missing anchor fails the build."""

import argparse
import shutil
import subprocess
import sys
from pathlib import Path

from casty.cli.console import complain, program
from manual.pages import Site

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent


@program
def main() -> int:
    argparse.ArgumentParser(prog="tools/dev docs", description=__doc__, allow_abbrev=False).parse_args()
    sources, output = ROOT / "build" / "site-sources", ROOT / "build" / "site"
    for folder in (sources, output):
        shutil.rmtree(folder, ignore_errors=True)
    site = Site(ROOT)
    site.write(sources)
    for problem in site.problems:
        complain(problem)
    options = ["--quiet", "--fail-on-warning", "--conf-dir", HERE, "--doctree-dir", sources / ".doctrees"]
    failed = subprocess.call([sys.executable, "-m", "sphinx", *map(str, options), sources, output])
    if failed or site.problems:
        return 1
    print(f"The site begins at {(output / 'index.html').as_uri()}")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
