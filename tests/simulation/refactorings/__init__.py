"""Deploys random refactorings of random programs, and rolls them back: `tools/simulate.py refactorings`.

`program.py` describes a version and makes its modules. `changes.py` draws two versions. `meaning.py` says what
one version must read when another one has written. `run.py` compares that with what a cluster does.
"""
