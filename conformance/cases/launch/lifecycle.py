"""Cases for node startup and shutdown: settings, output, signals and exit status (LAUNCH-1 … LAUNCH-6)."""

import asyncio
import json
import signal
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from conformance._protocol import PROTOCOL_VERSION
from conformance.case import Harm, case
from conformance.cases.common.steps import (
    expect_exit,
    expect_hello_refused,
    follow_n2,
    listed_addresses,
    start_n1,
)
from conformance.harness.env import CaseEnv
from conformance.harness.node.contract import Launch, read_description
from conformance.harness.node.disk import files
from conformance.harness.node.stderr import ERROR_LINES, excerpt, last_output_clause
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import entries
from conformance.levels import Level
from conformance.outcome import ExpectationFailed

EXIT_SECONDS = 10.0
"""How long a node may take to exit, before the run's time scale is applied."""


async def run_to_completion(
    env: CaseEnv, launch: Launch, *more: str, environment: Mapping[str, str] | None = None
) -> tuple[int, str, str]:
    """Run the node's command with the extra arguments `more`, and return its exit status, stdout and stderr.

    Raises:
        ExpectationFailed: The command did not exit on its own.
    """
    folder = env.folder / "run"
    folder.mkdir(exist_ok=True)
    config = folder / "config.json"
    launch.write(config)
    process = await asyncio.create_subprocess_exec(
        *launch.command(env.settings.command, config),
        *more,
        env=launch.environment(config, environment or {}),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(env.scaled(2 * EXIT_SECONDS)):
            out, err = await process.communicate()
    except TimeoutError:
        process.kill()
        await process.wait()
        raise ExpectationFailed("the command to exit on its own", f"it still runs: {' '.join(more)}") from None
    assert process.returncode is not None
    return process.returncode, out.decode(errors="replace"), err.decode(errors="replace")


@case("L-01", "LAUNCH-2", "LAUNCH-5", harm=Harm.PROTOCOL)
async def only_ready_is_printed(env: CaseEnv) -> None:
    """Once it accepts connections, a node prints a single READY line with its description on stdout.

    given: n1 has just started
    when: n2 dials it immediately. n1 follows n2, answers asks, receives an invalid frame, and shuts down
    expect: READY with node_id n1, protocol 2, impl and caps; a hello; nothing more on standard output
    why: the program that starts the node waits for that line
    """
    scripted, n2, _ = await start_n1(env)
    description = scripted.node.description
    wrong = description.node_id != "n1" or description.protocol != PROTOCOL_VERSION or not description.impl
    if wrong or not env.settings.caps <= description.caps:
        declared = ", ".join(sorted(env.settings.caps))
        raise ExpectationFailed(
            f"READY with node_id n1, protocol 2, an impl and the capabilities {declared}", repr(description)
        )
    await scripted.follow(n2, entries(1), commit=2)
    client = await scripted.client()
    await client.value("$echo", "READY {}\n")
    client.connection.send_bytes(b"\x01\x00\x00\xff\xff\xff\xff", "a frame over the limit")
    await client.connection.expect_closed()
    await scripted.node.terminate(env.scaled(EXIT_SECONDS))
    if scripted.node.remarks:
        raise ExpectationFailed("nothing on standard output after READY", "; ".join(scripted.node.remarks))


@case("L-02", "LAUNCH-3", harm=Harm.LIVENESS)
async def only_the_advertised_address_is_announced(env: CaseEnv) -> None:
    """A node announces its advertised address in hellos and peer lists, defaulting to the bound address.

    given: n1 advertises the address of a proxy, and n4 advertises none
    when: n2 and n3 dial both nodes
    expect: n1 announces the proxy's address and never the one that it bound; n4 announces the one that it bound
    why: other nodes can reach n1 only through the proxy
    """
    proxy = env.peer("proxy")
    advertised = await proxy.listen()
    behind_proxy = env.node(env.launch(advertise=advertised))
    plain = env.node(env.launch("n4"))
    await behind_proxy.start()
    await plain.start()
    n2 = env.peer("n2")
    n3 = env.peer("n3")
    for node, address in ((behind_proxy, advertised), (plain, plain.address)):
        connection = await n2.dial(node.address, node.node_id)
        assert connection.hello is not None
        connection.hello.expect(address=address)
        received = await (await n3.dial(node.address, node.node_id)).receive("PEER_LIST.peers")
        if node.address in listed_addresses(received).values() and address != node.address:
            raise received.failure(f"{node.node_id} at {address} or not at all", f"at {node.address}", "peers")


@case("L-03", "LAUNCH-4", harm=Harm.HANG, takes=3)
async def node_exits_on_sigterm(env: CaseEnv) -> None:
    """A node exits with status 0 on SIGTERM, even while busy.

    given: n1 follows n2. It is handling a minute-long ask, a client that is not reading, and a
        half-received frame
    when: it gets SIGTERM
    expect: status 0 within ten seconds; the connections close; n1 restarts on its directory
    why: if SIGTERM fails, operators use kill -9
    """
    scripted, n2, _ = await follow_n2(env, entries(1))
    client = await scripted.client()
    non_reader = await scripted.client()
    half = await scripted.client()
    client.send_ask("$sleep", 60)
    non_reader.connection.pause()
    for _ in range(50):
        non_reader.send_ask("$echo", "x" * 100_000)
    half.connection.send_bytes(b"\x01\x00\x05$echo\x00\x10", "half a frame")
    await n2.raft.ping()
    status = await scripted.node.terminate(env.scaled(EXIT_SECONDS))
    expect_exit(status, 0, "after SIGTERM")
    await client.connection.expect_closed()
    await scripted.rejoin(n2)
    (await n2.ask(n2.append(1, (2, 1)))).expect(success=True, match_index=2)


@case("L-04", "LAUNCH-4", harm=Harm.HANG)
async def node_exits_at_end_of_input(env: CaseEnv) -> None:
    """With CF_EXIT_ON_EOF=1, a node exits with status 0 when its standard input is closed.

    given: n1 follows n2 and was started with CF_EXIT_ON_EOF=1
    when: its standard input is closed
    expect: status 0 within ten seconds
    why: if the suite is killed, its nodes must exit too
    """
    scripted, _, _ = await follow_n2(env)
    scripted.node.process.close_input()
    status = await scripted.node.exited(env.scaled(EXIT_SECONDS))
    expect_exit(status, 0, "at the end of standard input")


@case("L-05", "LAUNCH-4", harm=Harm.LIVENESS)
async def end_of_input_is_ignored_by_default(env: CaseEnv) -> None:
    """Without CF_EXIT_ON_EOF, a node ignores the end of its standard input.

    given: n1 was started with an empty CF_EXIT_ON_EOF
    when: its standard input is closed, and half a second passes
    expect: it still answers
    why: a service manager usually starts a process with its standard input closed
    """
    scripted = await env.scripted(environment={"CF_EXIT_ON_EOF": ""})
    client = await scripted.client()
    scripted.node.process.close_input()
    if await client.value("$sleep", 0.5) != 0.5:
        raise ExpectationFailed("$sleep to reply 0.5", "another value")
    await client.connection.ping()


@case("L-06", "LAUNCH-5", level=Level.RAFT, harm=Harm.PROTOCOL)
async def describe_prints_the_capabilities(env: CaseEnv) -> None:
    """With --describe, the command prints one JSON object and exits with status 0. READY has the same values.

    given: the command has --describe as its last argument, and an unusable data directory
    when: it runs; then a node starts without --describe
    expect: status 0; impl, protocol 2 and caps as in READY; nothing else on standard output
    why: the suite uses these capabilities to select cases
    """
    launch = replace(env.launch(), data_dir=str(env.folder / "config.json" / "no-directory"))
    status, out, err = await run_to_completion(env, launch, "--describe")
    if status != 0:
        last_output = last_output_clause(excerpt(err, ERROR_LINES))
        raise ExpectationFailed("--describe to exit with status 0", f"status {status}{last_output}")
    described = read_description(out)
    fields: dict[str, Any] = json.loads(out)
    if described.protocol != PROTOCOL_VERSION or not {"impl", "protocol", "caps"} <= fields.keys():
        raise ExpectationFailed("a JSON object with impl, protocol 2 and caps", out[:200])
    node = env.node(env.launch())
    await node.start()
    description = node.description
    if (description.impl, description.protocol, description.caps) != (
        described.impl,
        described.protocol,
        described.caps,
    ):
        raise ExpectationFailed(f"READY with the values of --describe: {described}", repr(description))


@case("L-07", "LAUNCH-5", "LAUNCH-2", harm=Harm.PROTOCOL)
async def unknown_capability_is_refused(env: CaseEnv) -> None:
    """If CF_CAPS requests a capability that the node does not have, it exits with status 127 before READY.

    given: CF_CAPS has an invented capability; then only the declared ones
    when: the command runs with each of these settings
    expect: the first run exits with status 127, with a line on standard error and none on standard output. The
        second prints READY
    why: otherwise cases could pass without testing the capability
    """
    wanted = env.launch(caps=[*sorted(env.settings.caps), "no-such-capability"])
    status, out, err = await run_to_completion(env, wanted)
    if status != 127 or out or not err.strip():
        last_output = last_output_clause(excerpt(err, ERROR_LINES)) or " and nothing on standard error"
        raise ExpectationFailed(
            "status 127, a line on standard error and no READY", f"status {status}, {out!r}{last_output}"
        )
    node = env.node(env.launch(caps=sorted(env.settings.caps)))
    await node.start()


@case("L-08", "LAUNCH-6", "FORM-1", "PERSIST-1", harm=Harm.DURABILITY)
async def directory_identifies_the_server(env: CaseEnv) -> None:
    """A node that restarts on its data directory is the same server, even on another port.

    given: n1 followed n2 in term 3, had entries up to (3, 3), and was stopped with SIGTERM
    when: it restarts; another node with the id n1 starts on a new directory
    expect: n1 has the same node id and storage id, a new boot id, term 3 and entry 3. The other node has a
        different storage id
    why: the directory holds the server's identity, vote and log
    """
    scripted, n2, _ = await follow_n2(env, entries(1, 3))
    boot = _boot_id(n2)
    await scripted.node.terminate(env.scaled(EXIT_SECONDS))
    await scripted.rejoin(n2)
    if _boot_id(n2) == boot:
        raise ExpectationFailed("a new boot id after a restart", "the same")
    (await n2.ask(n2.request_vote(0, (0, 0), scripted.members))).expect(term=3, vote_granted=False)
    (await n2.ask(n2.append(3, (3, 3)))).expect(success=True, match_index=3)
    other = env.node(replace(env.launch("n4"), node_id="n1"))
    await other.start()
    connection = await env.peer("n9").dial(other.address, "n1")
    assert connection.hello is not None
    if connection.hello["store_id"] == scripted.node.store_id:
        raise connection.hello.failure("a different storage id with another directory", "the same", "store_id")


def _boot_id(peer: Peer) -> bytes:
    """Return the boot id of the node under test, from the hello that it sent to `peer`."""
    hello = peer.raft.hello
    assert hello is not None
    boot_id: bytes = hello["boot_id"]
    return boot_id


@case("L-09", "LAUNCH-6", "LAUNCH-1", "FORM-14", harm=Harm.DURABILITY, stricter="identity")
async def node_id_is_read_from_the_directory(env: CaseEnv) -> None:
    """A node that is started without a node id uses the one in its data directory.

    given: a node ran as n7 and has exited
    when: it starts on the same directory with an empty node id
    expect: READY and a hello with node id n7; a new storage id, because the node has not voted or stored
        entries
    why: a service that knows only its directory must keep its name
    """
    node = env.node(env.launch("n7"))
    await node.start()
    n2 = env.peer("n2")
    first = (await n2.dial(node.address, "n7")).hello
    await node.terminate(env.scaled(EXIT_SECONDS))
    node.launch = replace(node.launch, node_id="")
    await n2.restart()
    await node.start()
    if node.description.node_id != "n7":
        raise ExpectationFailed("READY with node_id n7", f"node_id {node.description.node_id!r}")
    second = (await n2.dial(node.address, "n7")).hello
    if first is None or second is None or first["store_id"] == second["store_id"]:
        raise ExpectationFailed("a different storage id after the restart", "the same")


@case("L-10", "LAUNCH-1", "LAUNCH-6", "PEER-2", harm=Harm.PROTOCOL)
async def settings_are_used(env: CaseEnv) -> None:
    """A node uses the node id, size, cluster name, seeds and data directory with which it was started.

    given: a node is configured as n5, one of five members of the cluster "rocket", with a seed and a directory
        that does not exist
    when: it starts
    expect: it dials the seed, and its hello has these values. New files appear only in that directory
    why: operators and the suite configure nodes only this way
    """
    env.setup.end()
    seed = env.peer("seed-1", size=5)
    seed.cluster = "rocket"
    seeds = [await seed.listen(), "127.0.0.1:9"]
    launch = env.launch("n5", size=5, cluster="rocket", seeds=seeds)
    nested = env.folder / "nodes" / "n5" / "deep" / "data"
    node = env.node(replace(launch, data_dir=str(nested)))
    before = set(files(env.folder))
    await node.start()
    await seed.dialled()
    hello = seed.connections[0].hello
    assert hello is not None
    hello.expect(cluster="rocket", expected_size=5)
    if hello.message.name != "n5":
        raise hello.failure("a hello with the node id n5", hello.message.name)
    created = set(files(env.folder)) - before
    ours = {"config.json", "stderr.txt", "wire.jsonl"}
    stray = {path for path in created if nested not in path.parents and path.name not in ours}
    if stray or not any(nested in path.parents for path in created):
        raise ExpectationFailed("new files only in the data directory", f"{sorted(map(str, stray))}")


@case("L-11", "LAUNCH-1", harm=Harm.PROTOCOL)
async def environment_overrides_the_file(env: CaseEnv) -> None:
    """Environment variables override the configuration file.

    given: a node's configuration file sets the cluster name "casty" and the node id n1. Its environment
        sets the cluster name "rocket" and an empty node id
    when: the node starts, and a node of each cluster dials it
    expect: it is n1, accepts the node of "rocket" and refuses the node of "casty"
    why: operators override single settings with variables. An empty one counts as absent
    """
    scripted = await env.scripted(environment={"CF_CLUSTER": "rocket", "CF_NODE_ID": ""})
    n2, n3 = scripted.peers
    n2.cluster = "rocket"
    await n2.dial(scripted.node.address, "n1")
    await expect_hello_refused(scripted, n3, n3.hello())


@case("L-12", "LAUNCH-4", harm=Harm.HANG, takes=3)
async def node_exits_despite_repeated_sigterm(env: CaseEnv) -> None:
    """A node still exits with status 0 if it receives more SIGTERMs during shutdown.

    given: n1 follows n2, and has a client that sends asks and does not read
    when: SIGTERM comes every few milliseconds until the node has exited
    expect: status 0 within ten seconds; n1 restarts on its directory
    why: a supervisor, a shell and a container runtime may each send the signal
    hint: keep the signal handler installed until the process has exited
    """
    scripted, n2, _ = await follow_n2(env, entries(1))
    non_reader = await scripted.client()
    non_reader.connection.pause()
    for _ in range(50):
        non_reader.send_ask("$echo", "x" * 100_000)
    await n2.raft.ping()
    process = scripted.node.process
    exit_task = asyncio.create_task(scripted.node.terminate(env.scaled(EXIT_SECONDS)))
    while not exit_task.done():
        await asyncio.wait([exit_task], timeout=0.005)
        if not exit_task.done() and process.status is None:
            process.signal(signal.SIGTERM)
    status = await exit_task
    expect_exit(status, 0, "after repeated SIGTERM")
    await scripted.rejoin(n2)
    (await n2.ask(n2.append(1, (2, 1)))).expect(success=True, match_index=2)
