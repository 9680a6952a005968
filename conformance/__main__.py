"""`python -m conformance`."""

import os
import sys

# `python -m` searches the working directory first, where the user's modules could shadow the standard library.
if not sys.flags.safe_path and sys.path[0] != os.path.dirname(os.path.dirname(__file__)):
    del sys.path[0]

from conformance.cli import main

sys.exit(main())
