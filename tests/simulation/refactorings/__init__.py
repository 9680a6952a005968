"""Deploy random refactorings of random programs, and roll them back: `tools/simulate.py refactorings`.

`program` describes one version of a program and builds its modules. `generator` draws an old and a new version.
`model` predicts what one version must read from another's data, and `run` compares that with a real cluster.
`log` does the same for log commands and snapshots.

[ACTOR-59], [ACTOR-61]: A refactoring either works, or is reported and refused.
"""
