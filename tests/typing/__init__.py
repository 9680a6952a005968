"""Programs that `tests/project/test_typing.py` passes to type checkers. They are never executed."""
