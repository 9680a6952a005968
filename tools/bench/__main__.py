"""The entry point for `python tools/bench` and `python -m bench`."""

from bench.cli import main

raise SystemExit(main())
