"""The entry point for `python tools/deploy_check`."""

from deploy_check.cli import main

raise SystemExit(main())
