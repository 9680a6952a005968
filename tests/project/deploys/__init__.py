"""Helpers for `test_deploys_page.py`, which deploys each schema change in the manual to the `shop` example."""
