"""Deploy and roll back versions that cannot read each other's rare records: `tools/simulate.py deploys`.

`application` defines the versions. `world` runs the members and compares their readiness and status with a
model of what is stored, and `run` draws the operator's actions and the faults.
"""
