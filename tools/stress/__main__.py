"""The entry point of `python tools/stress` and `python -m stress`."""

from stress.cli import main

raise SystemExit(main())
