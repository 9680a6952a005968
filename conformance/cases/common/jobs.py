"""The address of a job queue and the id of its first job, which several groups of conformance cases use."""

from typing import Final

from conformance.wire.batch import stamp

QUEUE: Final = "$jobs/shop:Charge"
FIRST_JOB: Final = stamp(1, 2)
"""The revision that identifies the first job in the queues that these cases create."""
