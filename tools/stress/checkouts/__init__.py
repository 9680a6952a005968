"""The workload `checkouts`. It runs the files of the example `shop`, which import each other by plain names."""

import sys
from pathlib import Path
from typing import Final

EXAMPLES: Final = Path(__file__).parents[3] / "casty" / "docs" / "examples"

sys.path.append(str(EXAMPLES))
