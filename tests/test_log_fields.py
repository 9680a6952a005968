"""The fields `node`, `actor` and `peer` of log records (docs/operations/monitor.md)."""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from casty import Actor, ActorFailedError, ActorSystem, Context, ReplicatedActor, ReplicatedContext
from casty.base import platform
from casty.base.logs import current_node, logger_of
from casty.testing import Cluster
from casty.testing.sim.process import Process
from tests.cluster import harness
from tests.support import ROOT


class Failing(Actor[str]):
    async def receive(self, msg: str, ctx: Context[str]) -> None:
        raise KeyError(msg)


class Refusing(ReplicatedActor[str]):
    async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
        raise KeyError(msg)


def fields(caplog: pytest.LogCaptureFixture, text: str = "") -> set[tuple[Any, ...]]:
    """Return the (node, actor, peer) fields of Casty's log records whose message contains `text`."""
    records = [each for each in caplog.records if each.name.startswith("casty.") and text in each.getMessage()]
    return {tuple(vars(record)[name] for name in ("node", "actor", "peer")) for record in records}


def test_every_logger_adds_the_fields() -> None:
    """Library modules get their loggers from `logger_of`. The two exceptions only add a handler or
    set a level.
    """
    manual = ROOT / "casty" / "docs"
    modules = [path for path in (ROOT / "casty").rglob("*.py") if manual not in path.parents]
    users = {path.name for path in modules if "getLogger(" in path.read_text(encoding="utf-8")}
    assert users == {"logs.py", "computers.py", "process.py"}


@pytest.mark.extended
async def test_each_record_names_the_node_that_wrote_it(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Each record's `node` field matches the simulated host that was running when the record was logged."""
    writers: set[tuple[str, str]] = set()

    def note(record: logging.LogRecord) -> bool:
        if isinstance(process := platform.current(), Process):
            writers.add((cluster.computers.name_of(process.host), vars(record)["node"]))
        return True

    with caplog.at_level(logging.DEBUG, "casty"), caplog.filtering(note):
        await cluster.start(3, lambda system: system.replicate("shop", Refusing))
        leader = await cluster.leader()
        async with cluster.connect() as client:
            with suppress(ActorFailedError):
                await client.ref("shop/1", Refusing).ask("buy")
        cluster.partition([leader], cluster.systems.keys() - {leader})
        await asyncio.sleep(30)
        cluster.heal()
        await cluster.kill("n1")
        await cluster.restart("n1")
        await cluster.restart("n2")
    assert writers == {("n1", "n1"), ("n2", "n2"), ("n3", "n3"), ("test", "test"), ("test", "client")}
    assert fields(caplog, "failed in receive") == {(leader, "shop/1", None)}
    assert fields(caplog, "connected to leader") >= {("client", None, leader)}
    assert {(node, peer) for node, _, peer in fields(caplog)} >= {("n1", "n2"), ("n2", "n3"), ("n3", "test")}


@pytest.mark.event_loops
async def test_nodes_in_one_task_keep_their_names(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    """Two nodes started by one task each log under their own name, even from real sockets and threads."""
    caplog.set_level(logging.DEBUG, "casty")
    async with (
        harness.node(size=1, node_id="a", persistence_dir=tmp_path) as a,
        harness.client(a, node_id="b") as b,
    ):
        assert current_node.get()() is None
        await harness.meshed(a, b)
        await a.spawn(Failing, name="shop")
        with suppress(ActorFailedError):
            await (await b.lookup("shop")).ask("buy")
    assert fields(caplog, "created storage") == {("a", None, None)}
    assert fields(caplog, "listens on") == {("a", None, None), ("b", None, None)}
    assert fields(caplog, "KeyError") == {("a", "shop", None)}
    assert {("a", None, "b"), ("b", None, "a")} <= fields(caplog)
    assert all(node in ("a", "b") and node != peer for node, _, peer in fields(caplog))


@pytest.mark.usefixtures("failing_actors")
async def test_a_format_with_defaults_works_for_casty_and_application_records(
    capsys: pytest.CaptureFixture[str],
) -> None:
    handler = logging.StreamHandler()
    layout = "%(levelname)s node=%(node)s actor=%(actor)s peer=%(peer)s %(message)s"
    handler.setFormatter(logging.Formatter(layout, defaults={"node": None, "actor": None, "peer": None}))
    logging.getLogger().addHandler(handler)
    try:
        logging.getLogger("shop").warning("sold out")
        async with ActorSystem() as system:
            await (await system.spawn(Failing, name="shop")).send("buy")
    finally:
        logging.getLogger().removeHandler(handler)
    first, second, *_ = capsys.readouterr().err.splitlines()
    assert first == "WARNING node=None actor=None peer=None sold out"
    assert second.startswith("ERROR node=None actor=shop peer=None actor shop ")


@pytest.fixture
def root() -> Iterator[logging.Handler]:
    """Add a handler to the root logger and yield it. Afterwards, also restore the log record factory."""
    handler = logging.Handler()
    factory = logging.getLogRecordFactory()
    vars(handler)["emit"] = lambda record: handler.format(record)
    logging.getLogger().addHandler(handler)
    yield handler
    logging.getLogger().removeHandler(handler)
    logging.setLogRecordFactory(factory)


async def fail_twice(cluster: Cluster) -> None:
    """Start a cluster, make a replicated and an ordinary actor fail, and check that both callers get errors."""
    system = await cluster.start(3, lambda system: system.replicate("shop", Refusing))
    with pytest.raises(ActorFailedError, match="KeyError"):
        await system.ref("shop/1", Refusing).ask("buy")
    with pytest.raises(ActorFailedError, match="KeyError"):
        await (await system.spawn(Failing)).ask("buy")


@pytest.mark.extended
@pytest.mark.usefixtures("root")
async def test_log_record_fields_set_by_the_application_are_not_overwritten(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    old = logging.getLogRecordFactory()

    def factory(*arguments: Any, **keywords: Any) -> logging.LogRecord:
        record = old(*arguments, **keywords)
        vars(record).update(node="pod", actor="user", peer="browser")
        return record

    logging.setLogRecordFactory(factory)
    with caplog.at_level(logging.DEBUG, "casty"):
        await fail_twice(cluster)
    assert fields(caplog) == fields(caplog, "failed in receive") == {("pod", "user", "browser")}
    assert {record.filename for record in caplog.records}.isdisjoint({"logs.py", "limited_logger.py"})


@pytest.mark.extended
@pytest.mark.parametrize("error", [ValueError, asyncio.CancelledError])
@pytest.mark.parametrize("part", ["factory", "filter", "emit", "format"])
@pytest.mark.slow_except(
    "factory-ValueError", "filter-CancelledError", "emit-ValueError", "format-CancelledError"
)
async def test_logging_never_raises_into_casty(
    part: str,
    error: type[BaseException],
    cluster: Cluster,
    root: logging.Handler,
    lost_log_lines: list[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    def broken(*arguments: object, **keywords: object) -> Any:
        raise error

    vars(root)[part] = broken
    if part == "factory":
        logging.setLogRecordFactory(broken)
    with caplog.at_level(logging.DEBUG, "casty"):
        await fail_twice(cluster)
    root.setLevel(logging.CRITICAL)
    logging.setLogRecordFactory(logging.LogRecord)
    assert any("failed in receive" in line for line in lost_log_lines)
    lost_log_lines.clear()


@pytest.mark.usefixtures("root")
def test_a_line_that_cannot_be_written_goes_to_stderr(
    lost_log_lines: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    class Unprintable:
        def __repr__(self) -> str:
            raise OSError("no text")

    logger_of("casty.test").error("%s has %r", "n1", Unprintable())
    assert "raised OSError('no text') for this line: '%s has %r', 'n1', Unprintable" in capsys.readouterr().err
    lost_log_lines.clear()
