"""Configures a client from the environment, as `casty worker` does."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from casty.base.logs import logger_of
from casty.network.tls import TLS
from casty.node.settings import CONNECTION_SETTINGS, TLS_FILES, SettingSources

logger = logger_of(__name__)


def arguments_from_environment(options: Mapping[str, object]) -> dict[str, Any]:
    """Return a client's keyword arguments: `options`, completed with `seeds`, `cluster` and `tls`.

    Raises:
        ValueError: There are no seeds, a setting is invalid, or the TLS settings are incomplete or misspelled.
    """
    names = ["seeds", "config"]
    if "cluster" not in options:
        names.append("cluster")
    if "tls" not in options:
        names.extend(TLS_FILES)
    # In an application, variables with the conformance suite's prefix belong to other software.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CF_")}
    sources = SettingSources(CONNECTION_SETTINGS, {}, environment, allow_others=True)
    found = sources.read(names, logger.warning)

    arguments: dict[str, object] = {name: found[name].value for name in ("seeds", "cluster") if name in found}
    if not arguments.get("seeds"):
        raise ValueError("no cluster address given; pass `seeds`, or set CASTY_SEEDS to HOST:PORT")
    if "tls_cert" in found:
        cert, key, ca = (str(found[name].value) for name in TLS_FILES)
        arguments["tls"] = TLS(cert, key, ca)
    return {**arguments, **options}
