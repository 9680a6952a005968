"""Programs for type checkers, which never run; `tests/project/test_typing.py` says what checkers make of
them."""
