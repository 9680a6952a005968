"""A pytest plugin that imports Casty and the application under freezegun, as an earlier frozen test may do."""

from importlib import import_module

from freezegun import freeze_time

with freeze_time("2020-01-01"):
    import_module("stress.hosts.shop")
    import_module("casty.testing")
