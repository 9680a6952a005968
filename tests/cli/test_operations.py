"""Error handling in the cluster administration commands. `test_docs.py` covers the happy path."""

import asyncio
import errno
import json
import os
import re
import shlex
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from casty.storage.refusals import remedy
from tests.cli.commands import casty, casty_until
from tests.cluster.harness import free_port
from tests.processes.nodes import ALONE, STABLE, NodeProcess, kv, node
from tests.support import ROOT
from tests.support.tls import authority

pytestmark = pytest.mark.processes

MINIMAL = ROOT / "conformance" / "minimal"


@pytest.mark.extended
async def test_invalid_operation_is_reported_and_changes_nothing(tmp_path: Path) -> None:
    """Each exit status has one meaning (casty/docs/operations/monitor.md)."""
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "notes").write_text("no backup")
    async with node(tmp_path, *ALONE) as n1:
        await n1.ready()
        seeds = ("--seeds", n1.listen)
        assert json.loads((await casty_until(0, "status", n1.listen, "--json")).out)["leader"] == "n1"

        for arguments, status, text in (
            (("members", "add", "n9", "--timeout", "0.2"), 1, "n9 is not connected to the leader, n1. Check"),
            (("members", "remove", "n1"), 1, "the cluster would have 0 voters"),
            (("members", "remove", "n9"), 1, "n9 is not a member; the members are n1"),
            (("members", "replace", "n9", "n1"), 1, "n9 is not a member"),
            (("members", "add", "n 1"), 64, "a node id must be 1 to 64"),
            (("transfer-leadership", "n9"), 1, "n9 is not a member"),
            (("transfer-leadership", "--timeout", "-1"), 64, "timeout"),
            (("backup", "create", str(tmp_path / "none" / "file")), 74, os.strerror(errno.ENOENT)),
            # The same check protects /dev/null.
            (("backup", "create", str(tmp_path / "pipe")), 64, "expected a new file"),
            (("backup", "create", str(tmp_path / "notes")), 64, "expected a new file or an older backup"),
            (("members", "add", "--learner", "n1"), 1, "n1 is a voter"),
            (("members", "add", "n1", "--cluster", "other"), 69, "not 'other'; pass --cluster "),
        ):
            done = await casty(*arguments, *seeds)
            assert (done.status, done.out) == (status, ""), done
            assert text in done.err
            assert done.err.count("\n") == 1

        done = await casty("recover", str(tmp_path / "n1"), "--new-cluster", "--yes")
        assert (done.status, done.err.count("in use by process")) == (78, 1)
        assert (await casty("status", n1.listen)).status == 0

        (tmp_path / "other").mkdir()
        async with node(tmp_path / "other", *seeds) as twin:
            await twin.ready()
            done = await casty_until(2, "status", twin.listen)
            while "the node id n1" not in done.out:
                done = await casty("status", twin.listen)
            assert f"{n1.listen} and this node refuse each other" in done.out


@pytest.mark.extended
async def test_a_node_without_operations_can_take_over(tmp_path: Path) -> None:
    """[TRANSFER-2] A transfer's target does not need the capability `members`. The command asks other nodes who
    leads.
    """
    async with node(tmp_path, "--expected-cluster-size", "2", *STABLE) as n1:
        await n1.ready()
        settings = ("CF_NODE_ID=n2", "CF_N=2", "CF_ELECTION_MS=60000", f"CF_SEEDS={n1.listen}")
        under = ("env", f"PYTHONPATH={MINIMAL}", *settings)
        async with node(tmp_path, node_id="n2", under=under, module="node") as n2:
            await n2.ready()
            while "n1    leader" not in (await casty("status", n1.listen)).out:
                pass
            done = await casty("transfer-leadership", "n2", "--seeds", n1.listen)
            assert (done.status, done.out, done.err) == (0, "n2 is now the leader\n", "")


@pytest.mark.extended
async def test_a_learner_gets_a_vote_and_loses_it(tmp_path: Path) -> None:
    """[MEMBERS-7] Each command prints the resulting membership."""
    async with node(tmp_path, "--expected-cluster-size", "1", *STABLE) as n1:
        await n1.ready()
        seeds = ("--seeds", n1.listen)
        await casty_until(0, "status", *seeds)
        async with node(tmp_path, *seeds, "--join-only", node_id="n2") as n2:
            await n2.ready()
            for change, role in (("add --learner", "learner"), ("promote", "voter"), ("demote", "learner")):
                done = await casty("members", *change.split(), "n2", *seeds)
                assert (done.status, done.err) == (0, ""), done
                assert f"\nn2    {role} " in done.out
            done = await casty("members", "replace", "n2", "n1", *seeds)  # This would remove n1's vote.
            assert (done.status, "n1 is already a member" in done.err) == (1, True)


@pytest.mark.extended
async def test_advice_for_a_damaged_directory_works(tmp_path: Path) -> None:
    """[STORE-7] The commands replace a member, and restore an archive and a backup."""
    archive = tmp_path / "archive"
    archive.mkdir()
    backup = tmp_path / "backup"
    empty = tmp_path / "empty"
    empty.mkdir()
    commands = re.findall(r"`(?:casty )?(.+?)`", remedy(tmp_path / "n2", "n2"))
    join_options, replace, from_archive, from_backup = map(shlex.split, commands)

    async with node(tmp_path, *ALONE, "--archive", str(archive)) as n1:
        await n1.ready()
        seeds = ("--seeds", n1.listen)
        placeholders = {"HOST:PORT": n1.listen, "ARCHIVE": str(archive), "BACKUP": str(backup)}

        async def run(*words: str) -> None:
            done = await casty(*(placeholders.get(word, word) for word in words))
            assert done.status == 0, done

        async with node(tmp_path, *seeds, "--join-only", node_id="n2") as n2:
            await n2.ready()
            await run("members", "add", "--learner", "n2", *seeds)  # so that n1 alone is a majority
        async with node(empty, *seeds, *join_options, node_id="n2") as n2:
            await n2.ready()
            await run(*replace)
        await run("backup", "create", "BACKUP", *seeds)
        await casty_until(0, "backup", "verify", str(archive))

    await run(*from_archive)
    (tmp_path / "n2.restored").rename(tmp_path / "from archive")
    await run(*from_backup)


@pytest.mark.extended
async def test_no_command_acts_on_one_of_two_clusters(tmp_path: Path) -> None:
    """One wrong seed can mix two clusters, and a backup could then come from either of them."""
    async with node(tmp_path, *ALONE) as n1, node(tmp_path, *ALONE, node_id="x1") as x1:
        for each in (n1, x1):
            await each.ready()
            await casty_until(0, "status", each.listen)
        seeds = ("--seeds", f"{n1.listen},{x1.listen}")
        done = await casty("status", *seeds)
        assert (done.status, done.out.splitlines()[0]) == (
            2,
            "The nodes belong to 2 clusters of the same name:",
        )
        assert f"has a leader, and is at entry 1: x1 ({x1.listen})" in done.out
        assert json.loads((await casty("status", "--json", *seeds)).out)["leader"] is None
        for command in (
            ("backup", "create", str(tmp_path / "file")),
            ("members", "add", "x1"),
            ("transfer-leadership",),
        ):
            done = await casty(*command, *seeds)
            assert (done.status, "nothing was done. The nodes belong to 2" in done.err) == (1, True)
        assert not (tmp_path / "file").exists()


@pytest.mark.extended
async def test_a_command_without_a_cluster_says_why() -> None:
    """The command explains an unreachable address, a missing address and an invalid command line."""
    address = f"127.0.0.1:{free_port()}"
    done = await casty("status", address)
    assert (done.status, f"{address} cannot be reached: {os.strerror(errno.ECONNREFUSED)}" in done.err) == (
        69,
        True,
    )
    assert (await casty("status")).status == 64
    assert (await casty("status", "nowhere")).status == 64
    assert (await casty("members", "--seeds", address)).status == 64


@pytest.mark.extended
async def test_the_commands_use_tls(tmp_path: Path) -> None:
    """[LAUNCH-7] [HELLO-9] Commands take the same TLS options as a node, which may check their certificate's
    name.
    """
    ca = authority(tmp_path / "ca")

    def options(*names: str) -> tuple[str, ...]:
        tls = ca.issue(*names)
        return "--tls-cert", str(tls.cert), "--tls-key", str(tls.key), "--tls-ca", str(tls.ca)

    async with node(tmp_path, *ALONE, *options("n1"), "--tls-check-node-id") as n1:
        await n1.ready()
        own = options("me")
        assert (await casty_until(0, "status", n1.listen, *own)).err == ""
        for arguments, status, text in (
            ((*own, "--node-id", "other"), 69, "the certificate"),
            ((), 69, "TLS"),
            (own[:2], 64, "tls_key, tls_ca missing"),
        ):
            done = await casty("status", n1.listen, *arguments)
            assert (done.status, done.out) == (status, "")
            assert text in done.err


@pytest.mark.extended
async def test_watch_stops_on_interrupt(tmp_path: Path) -> None:
    """`--watch` prints reports until it is interrupted, and then exits without a traceback."""
    async with node(tmp_path, *ALONE) as n1:
        await n1.ready()
        watching = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "casty", "status", n1.listen, "--watch"),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        assert watching.stdout is not None
        while b"The cluster has" not in await watching.stdout.readline():
            pass
        watching.send_signal(signal.SIGINT)
        _, errors = await watching.communicate()
        assert (watching.returncode, errors) == (130, b"")


@pytest.mark.extended
async def test_a_restored_cluster_has_the_state_of_the_backup(tmp_path: Path) -> None:
    """[KV-5] The backup includes a write that was committed just before it was taken."""
    file, place = str(tmp_path / "backup"), tmp_path / "new"
    async with node(tmp_path, *ALONE) as n1:
        await n1.ready()
        assert (await _asked(n1, op="put", key="a", value=42))["ok"]
        for _ in range(2):  # The second backup replaces the first.
            assert (await casty("backup", "create", file, "--seeds", n1.listen)).status == 0
    assert (await casty("restore", file, str(place / "m1"), "--node-id", "m1")).status == 0
    async with node(place, *ALONE, node_id="m1") as m1:
        await m1.ready()
        assert (await _asked(m1, op="get", key="a"))["value"] == 42


async def _asked(started: NodeProcess, **request: Any) -> dict[str, Any]:
    """Send a request to a node's `$kv` service, and return the response."""
    peer = await started.connect()
    try:
        await peer.greet()
        return await kv(peer, 1, **request)
    finally:
        peer.close()
