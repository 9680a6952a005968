"""Steps for the cases about jobs, shared by several groups."""

from __future__ import annotations

from typing import Final

from conformance.wire.batch import stamp

QUEUE: Final = "$jobs/shop:Charge"
STAMP: Final = stamp(1, 2)
