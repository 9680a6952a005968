"""What a new user meets first: closed pipes, a wrong cluster name, log levels and pasted addresses."""

import asyncio
import io
import json
import shlex
import subprocess
import sys
from contextlib import redirect_stderr, redirect_stdout
from itertools import product
from subprocess import PIPE
from urllib.parse import urlencode

import pytest

from casty.base.text import escape_name, unescape_name
from casty.cli.admin.actors import run_actors
from casty.cli.admin.status import fetch_report, format_report
from casty.cli.arguments import parse
from casty.cli.main import main
from casty.cli.node.settings import settings_from
from conformance.cli import main as conformance_main
from tests.cli import commands
from tests.cli.events import Event, Hold, casty, tell
from tests.cli.test_console import broken_pipe
from tests.cluster.harness import CLUSTER, cluster, durable, leader_of, meshed, node
from tests.monitoring.test_browse import running_shop, view

KEYS = ("7", "a  b ", "it's", "é/ü", "event/7", "👨\u200d👧", "\xa0", r"\xa0", r"\x5cxa0", r"C:\new\u00e9")


async def with_closed_pipe(*arguments):
    """Run a command whose reader has gone, and return its exit status and its error output."""
    with broken_pipe() as pipe, redirect_stdout(pipe), redirect_stderr(io.StringIO()) as errors:
        pipe.reconfigure(line_buffering=True)
        return await asyncio.to_thread(main, arguments), errors.getvalue()


@pytest.mark.extended
@pytest.mark.real_time
@pytest.mark.skipif(sys.platform == "win32", reason="only a real standard output reports a broken pipe")
async def test_commands_finish_quietly_when_their_reader_has_gone(tmp_path):
    async with running_shop() as system:
        await tell(system, "event/1", Hold("ann"))
        options = ("--seeds", str(system.listen), "--cluster", CLUSTER)
        backup = str(tmp_path / "backup")
        for command in (
            ("status", *options),
            ("status", "--watch", *options),
            ("actors", "list", "event", *options),
            ("actors", "show", "event/1", "--json", *options),
            ("backup", "create", backup, *options),
            ("backup", "verify", backup),
            ("export", backup, str(tmp_path / "db")),
            ("restore", backup, str(tmp_path / "restored"), "--node-id", "n1"),
            ("actors", "delete", "event/1", "--yes", *options),
        ):
            assert await with_closed_pipe(*command) == (0, ""), command
        assert [key async for key in system.keys("event")] == []


@pytest.mark.real_time
@pytest.mark.skipif(sys.platform == "win32", reason="only a real standard output reports a broken pipe")
async def test_a_closed_pipe_does_not_hide_that_the_cluster_is_down():
    async with node(node_id="n1") as alone:
        assert await with_closed_pipe("status", str(alone.listen), "--cluster", CLUSTER) == (2, "")


@pytest.mark.slow
def test_a_node_whose_reader_has_gone_runs_until_it_is_stopped():
    command = [sys.executable, "-m", "casty", "node", "--expected-cluster-size", "1", "--exit-on-eof"]
    with (
        broken_pipe() as pipe,
        subprocess.Popen(command, stdin=PIPE, stdout=pipe, stderr=PIPE, text=True) as process,
    ):
        assert any("leading in term" in line for line in process.stderr)
        _, errors = process.communicate(timeout=60)
    assert process.returncode == 0, errors


@pytest.mark.real_time
async def test_a_wrong_cluster_name_gets_one_sentence():
    async with cluster(1, cluster="shop") as (system,):
        done = await commands.casty("status", str(system.listen))
        problem = f"{system.listen} belongs to cluster 'shop', not 'casty'"
        assert done == (69, "", f"casty status: {problem}; pass --cluster shop, or correct the seeds\n")


@pytest.mark.extended
async def test_the_log_and_the_status_advise_the_same_command_for_a_lost_disk(tmp_path, caplog):
    async with cluster(each=durable(tmp_path)) as (n1, n2, n3):
        await n3.shutdown()
        await leader_of([n1, n2])
        async with node(n1, node_id="n3", persistence_dir=tmp_path / "empty") as wiped:
            await meshed(n1, n2, wiped)
            assert "casty members replace n3" in format_report(await fetch_report(n1), "")
            assert "if it has lost its data, run `casty members replace n3`" in caplog.text


@pytest.mark.parametrize("level", ["INFO", "Info", "info"])
def test_a_log_level_may_have_either_case(level, tmp_path):
    config = tmp_path / "casty.json"
    config.write_text(json.dumps({"log_level": level}), encoding="utf-8")
    assert parse(["dev", "a:b", "--log-level", level]).log_level == "info"
    for command in (["node", "--expected-cluster-size", "1"], ["worker", "a:b", "--seeds", "127.0.0.1:1"]):
        assert settings_from(parse([*command, "--log-level", level]), {}).log_level == "info"
        assert settings_from(parse([*command, "--config", str(config)]), {}).log_level == "info"
        assert settings_from(parse(command), {"CASTY_LOG_LEVEL": level}).log_level == "info"


def test_a_conformance_level_may_have_either_case(capsys):
    listings = []
    for level in ("raft", "RAFT", "strict"):
        assert conformance_main(["list", "--level", level]) == 0
        listings.append(capsys.readouterr().out)
    assert listings[0] == listings[1] != listings[2]


def test_every_escaped_name_is_read_back_exactly():
    pieces = ("\\", "x5c", "xa0", "x0a", "u200d", "ud800", "U000e0001", "Uffffffff", "\xa0", "\U000e0001", "é")
    for name in map("".join, product(pieces, repeat=4)):
        assert escape_name(name).isprintable()
        assert unescape_name(escape_name(name)) == name
    assert unescape_name(r"C:\new\u00e9\\x0a") == r"C:\new\u00e9\\x0a"


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.extended
@pytest.mark.real_time
async def test_listed_addresses_can_be_pasted_into_commands_and_the_filter():
    async with running_shop() as system:
        for seats, key in enumerate(sorted(KEYS)):
            await tell(system, f"event/{key}", Hold("ann", seats))
        port = await system.serve_http(0, browse=True)
        listed = (await casty(system, "casty actors list event")).splitlines()
        rows = (await view(port, "view=type&name=event"))["Actors"]["rows"]
        assert [text for (text, _), *_ in rows] == listed
        assert len(listed) == len(KEYS)
        if sys.platform != "win32":
            with redirect_stdout(Terminal()) as terminal:
                await run_actors(system, parse(["actors", "list", "event"]))
            assert shlex.split(terminal.getvalue()) == listed

        for seats, address in enumerate(listed):
            word = shlex.quote(address)
            for pasted in (address, word, f'"{address}"'):
                found = await view(port, urlencode({"view": "type", "name": "event", "prefix": pasted}))
                assert [text for (text, _), *_ in found["Actors"]["rows"]] == [address]
            prefix = shlex.quote(address.removeprefix("event/"))
            assert await casty(system, f"casty actors list event --prefix {prefix}") == f"{address}\n"
            assert f"free = {100 - seats}\n" in await casty(system, f"casty actors show {word}")
            assert f"free was {100 - seats}," in await casty(system, f"casty actors set {word} free 0")
            assert "1 actor deleted" in await casty(system, f"casty actors delete {word} --yes")


@pytest.mark.extended
@pytest.mark.parametrize("name", ["a\u200db", r"a\u200db"])
async def test_a_listed_actor_type_can_be_pasted_into_commands(name):
    async with running_shop() as system:
        system.replicate(name, Event)
        await tell(system, f"{name}/1", Hold("ann"))
        _, row = (await casty(system, "casty actors list")).splitlines()
        listed = row.split()[0]
        word = shlex.quote(listed)
        assert await casty(system, f"casty actors list {word}") == f"{listed}/1\n"
        resume = (await casty(system, f"casty actors pause {word}")).splitlines()[-1]
        assert await casty(system, resume) == "Nothing is paused now.\n"
        assert "is migrated" in await casty(system, f"casty actors migrate {word}")
        assert f": {listed}/*\n" in await casty(system, f"casty actors delete {word} --prefix '' --yes")
