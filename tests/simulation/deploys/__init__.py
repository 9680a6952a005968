"""Deploy and roll back versions that cannot read each other's rare records: `tools/simulate.py deploys`.

`application` defines the versions, and `model` says what the user expects of each member. `world` runs the
members and compares them with the model, and `run` draws the operator's actions and the faults.
"""
