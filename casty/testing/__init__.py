"""Tools for testing actors and clusters in virtual time."""

from casty.testing.backups import check_backup
from casty.testing.cluster import Cluster
from casty.testing.copying import CopyingActorSystem
from casty.testing.failures import expect_failure
from casty.testing.fault_runs import run_with_faults
from casty.testing.probe import Probe
from casty.testing.version import Version
from casty.testing.virtual_time import run

__all__ = [
    "Cluster",
    "CopyingActorSystem",
    "Probe",
    "Version",
    "check_backup",
    "expect_failure",
    "run",
    "run_with_faults",
]
