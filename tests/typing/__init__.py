"""Programs for type checkers, which nobody runs; `tests/project/test_typing.py` says what checkers make of
them."""
