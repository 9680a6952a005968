"""The benchmark adapter for Casty with clients that read from followers instead of the leader."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from bench.peers import casty
from bench.worker import Options, Worker


def queries(options: Options) -> AbstractAsyncContextManager[Worker]:
    return casty.queries(options, reads="followers")


def observers(options: Options) -> AbstractAsyncContextManager[Worker]:
    return casty.observers(options, reads="followers")
