"""Fuzz the accelerator with libFuzzer: `python -m tests.serialization.speedups.fuzz CORPUS [OPTION ...]`.

CORPUS is a directory, which is created and seeded if it does not exist. The options are those of libFuzzer.
This needs atheris and an instrumented build of the accelerator, which `.ci/full fuzz` provides.
"""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path

from tests.serialization.speedups.comparison import Target


def main() -> None:
    target = Target()
    corpus = Path(sys.argv[1])
    if not corpus.exists():
        corpus.mkdir()
        for number, data in enumerate(target.run_random_inputs(seed=0, count=400)):
            (corpus / f"seed-{number}").write_bytes(data)

    def run(data: bytes) -> None:
        target.run(data)

    atheris = import_module("atheris")
    atheris.Setup(sys.argv, run)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
