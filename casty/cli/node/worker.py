"""`casty worker`: runs the workers of an application on a light client."""

from __future__ import annotations

import argparse
import inspect
import os
from collections.abc import Mapping
from functools import partial
from typing import Any

from casty.base.logs import logger_of
from casty.cli.console import complain
from casty.cli.exit_status import EXIT_APPLICATION, EXIT_UNREACHABLE, EXIT_USAGE
from casty.cli.node import process
from casty.cli.node.application import OPTIONS, Application, SetupError, load
from casty.cli.node.settings import Settings, settings_from
from casty.client.client import Client, ClientOptions, parts_of
from casty.cluster.system import DistributedActorSystem
from casty.errors import HandshakeError, SystemStoppedError
from casty.system import ActorSystem

logger = logger_of(__name__)


def run_worker(arguments: argparse.Namespace) -> int:
    """Works until a signal or the end of its standard input. Returns the exit status."""
    try:
        settings = settings_from(arguments, os.environ)
        if settings.app is None:
            raise ValueError("name the function that declares the workers: casty worker module:function")
        settings.require_seeds()
        _check_role(settings)
        process.start_logging(settings)
        app = load(settings.app, "client")
        client = _client(arguments.node_id or settings.certified_id(), settings, app.options)
        process.run(_live(client, app), settings, partial(_log_end, client))
    except SetupError as error:
        return error.report("worker")
    except HandshakeError as error:
        complain(f"casty worker: {error}")
        return EXIT_UNREACHABLE
    except SystemStoppedError as error:
        complain(f"casty worker: {error}")
        return EXIT_APPLICATION
    except (ValueError, OSError) as error:
        complain(f"casty worker: {error}")
        return EXIT_USAGE
    return 0


def _log_end(client: Client) -> None:
    name = parts_of(client).known_as
    logger.info("worker %s has shut down", name, extra={"node": name})


def _check_role(settings: Settings) -> None:
    """The leader would refuse it only at its first job, which may come days later."""
    if (own := settings.certificate()) is not None and not own.role.may_work:
        raise ValueError(
            f"the certificate {settings.tls_cert} has the role {own.role}; a worker needs the role worker or "
            f"member: casty certificates DIR --worker NAME"
        )


def _client(name: str | None, settings: Settings, options: Mapping[str, Any]) -> Client:
    """Nodes may use the same module, so it leaves out their options. Raises ValueError for wrong ones."""
    create = partial(Client, seeds=settings.seeds, name=name, cluster=settings.cluster, tls=settings.tls)
    if taken := sorted(create.keywords.keys() & options.keys()):
        raise ValueError(f"{OPTIONS} has {taken[0]!r}, which is a setting: see casty worker --help")
    of_nodes = {
        *inspect.signature(DistributedActorSystem).parameters,
        *inspect.signature(ActorSystem).parameters,
    }
    unused = of_nodes - ClientOptions.__optional_keys__
    try:
        return create(**{key: value for key, value in options.items() if key not in unused})
    except TypeError as error:
        raise ValueError(f"{OPTIONS}: {error}") from None


async def _live(client: Client, app: Application) -> None:
    """Raises ValueError, SetupError and HandshakeError. After its first contact, only a crash of the
    client ends it, with SystemStoppedError."""
    async with client:
        await app.prepare(client, "worker")
        name, classes = parts_of(client).known_as, parts_of(client).workers.by_class
        if not classes:
            raise ValueError(f"{app.name} has declared no worker: it must call client.worker(job, handler)")
        await client.wait_ready()
        jobs = ", ".join(kind.__qualname__ for kind in classes)
        logger.info("worker %s takes the jobs %s", name, jobs, extra={"node": name})
        try:
            await parts_of(client).crashed.wait()
            parts_of(client).require_not_stopped("casty worker")
        finally:
            logger.info("worker %s ends its attempts", name, extra={"node": name})
