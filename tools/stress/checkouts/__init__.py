"""The workload `checkouts`. It runs the `shop` example, whose directory this module adds to `sys.path`."""

import sys
from pathlib import Path
from typing import Final

EXAMPLES: Final = Path(__file__).parents[3] / "casty" / "docs" / "examples"

sys.path.append(str(EXAMPLES))
