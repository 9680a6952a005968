"""Casty with a collector of metrics, to measure what that costs."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from bench.peers import casty
from bench.worker import Options, Worker
from casty.metrics import Collector


def local(options: Options) -> AbstractAsyncContextManager[Worker]:
    return casty.local(options, Collector)
