"""Security cases: peers cannot run code, create files or forge log lines, and logs hold no secrets (T-*)."""

import socket
from pathlib import Path
from typing import Any

from conformance.case import Harm, case
from conformance.cases.common.steps import expect_hello_refused, follow_n2, start_with_client
from conformance.cases.common.vectors import refusal_codes
from conformance.harness.env import CaseEnv
from conformance.harness.node.prerequisites import own_address
from conformance.harness.node.process import stderr_excerpt
from conformance.harness.peer.client import Client
from conformance.levels import Level
from conformance.outcome import ExpectationFailed
from conformance.wire.message import message
from conformance.wire.msgpack_writer import Ext
from conformance.wire.value import Dataclass, EnumMember


async def expect_unknown(env: CaseEnv, client: Client, *values: Any) -> None:
    """Send each value to the `$echo` actor as a message and as an ask, and require the ask to be refused.

    The code must be UNKNOWN_TYPE, or BAD_MESSAGE if the node need not support extension values.
    """
    codes = refusal_codes(env, {"UNKNOWN_TYPE"})
    for value in values:
        client.connection.send(message("ACTOR_MSG", "$echo", message=value))
        received = await client.ask("$echo", value)
        if received.get("code") not in codes:
            received.expect(code="UNKNOWN_TYPE")


@case("T-01", "VALUE-2", harm=Harm.SECURITY)
async def message_runs_no_code(env: CaseEnv) -> None:
    """A message that names a class or function in the node's language cannot invoke it.

    given: n1 is running
    when: a client sends $echo dataclasses of types such as subprocess:Popen, os:system and builtins:open, whose
        fields would create a file
    expect: UNKNOWN_TYPE for each ask; the file does not exist
    why: a decoder that imports types by name runs any code that a peer names
    """
    _, client = await start_with_client(env)
    made = env.folder / "made-by-a-message"
    touch = ["touch", str(made)]
    path = str(made)
    await expect_unknown(
        env,
        client,
        Dataclass("subprocess:Popen", {"args": touch}),
        Dataclass("subprocess:run", {"args": touch}),
        Dataclass("subprocess.Popen", {"args": touch}),
        Dataclass("os:system", {"command": f"touch {path}"}),
        Dataclass("builtins:open", {"file": path, "mode": "w"}),
        Dataclass("builtins:eval", {"source": f"open({path!r}, 'w')"}),
        Dataclass("pathlib:Path.touch", {"self": path}),
        Dataclass("tempfile:mkdtemp", {"dir": str(env.folder)}),
        EnumMember("subprocess:Popen", touch),
        EnumMember("builtins:open", path),
        [{"deep": Dataclass("subprocess:Popen", {"args": touch})}],
        Dataclass("m:Unknown", {"field": Dataclass("subprocess:Popen", {"args": touch})}),
    )
    if made.exists():
        raise ExpectationFailed(f"no file {made.name}", "the file: the message ran code")


@case("T-02", "VALUE-2", "LAUNCH-2", harm=Harm.SECURITY)
async def message_imports_no_module(env: CaseEnv) -> None:
    """A message that names a type cannot make the node import its module.

    given: n1 runs. If it is written in Python, its path has a module that creates a file when it is imported
    when: a client sends $echo values of types in that module, in `this`, which prints text when it is imported,
        and in modules named by paths
    expect: UNKNOWN_TYPE for each ask; no file and no output
    why: importing a module runs its code
    """
    trap = env.folder / "path"
    trap.mkdir()
    made = env.folder / "made-by-an-import"
    (trap / "conformance_trap.py").write_text(f"open({str(made)!r}, 'w').close()\n", encoding="utf-8")
    node = env.launch()
    scripted = await env.scripted(launch=node, environment={"PYTHONPATH": str(trap)})
    client = await scripted.client()
    modules = ("conformance_trap", "this", "__main__", "..conformance_trap", "./conformance_trap", str(trap))
    for module in modules:
        await expect_unknown(env, client, Dataclass(f"{module}:Thing", {}), EnumMember(f"{module}:Thing", 1))
    if made.exists():
        raise ExpectationFailed("no module to be imported for a message", "it was imported")
    if scripted.node.process.printed:
        raise ExpectationFailed("nothing on standard output", repr(scripted.node.process.printed[:80]))


@case("T-03", "VALUE-4", "VALUE-2", harm=Harm.SECURITY)
async def unknown_extension_codes_are_refused(env: CaseEnv) -> None:
    """Extension values with an unknown code or a wrong body are refused.

    given: n1 is running
    when: a client asks $echo with values of all codes from -128 to 127 that are not in the table, and with time
        zones that are paths
    expect: BAD_MESSAGE each time
    why: msgpack libraries use such codes for their own types, for example pickled objects
    """
    _, client = await start_with_client(env)
    body = b"\x01\0\0\0"  # a library may be unable to read a timestamp (code -1) of another length
    wrong = [Ext(code, body) for code in (*range(-128, 1), *range(15, 128))]
    zones = ("/etc/passwd", "../../etc/passwd", "", ".", "Europe/../../x", "a" * 300)
    wrong += [Ext(7, ["2024-07-01T12:00:00.000000", 0, zone]) for zone in zones]
    for value in wrong:
        id = client.send_ask("$echo", value, detail="malformed")
        (await client.connection.receive("ASK_RES", id=id)).expect(code="BAD_MESSAGE")


@case("T-07", "HELLO-4", harm=Harm.SAFETY, stricter="identity")
async def other_clusters_raft_frames_are_ignored(env: CaseEnv) -> None:
    """A node ignores Raft frames from another cluster, even if the sender has a member's ids.

    given: n1 is a member of a cluster with n2, in term 1
    when: a node with the node id and storage id of n3, but a different cluster id, sends a hello. In the
        same write it asks for a vote in term 9 and sends AppendEntries for term 9
    expect: n1 closes the connection without a hello, and stays in term 1
    why: two clusters with the same node ids would depose each other's leaders
    """
    scripted, n2, n3 = await follow_n2(env)
    await n3.restart()
    twin = env.peer("n3")
    twin.store_id = n3.store_id
    vote = message("VOTE_REQUEST", "n3", seq=1, **n3.request_vote(9, (9, 8), scripted.members).fields)
    beat = message("APPEND_ENTRIES_REQ", "n3", seq=2, **n3.append(9, (1, 1)).fields)
    await expect_hello_refused(scripted, twin, twin.hello(cluster_id=b"y" * 16), vote, beat)
    (await n2.ask(n2.append(1, (1, 1)))).expect(success=True, term=1)


@case("T-08", "HELLO-5", "LAUNCH-6", harm=Harm.SECURITY)
async def names_are_not_used_as_paths(env: CaseEnv) -> None:
    """Names chosen by peers cannot create files outside the data directory.

    given: n1 is running
    when: hellos, peer lists and messages arrive with names that are paths, have a zero byte, or have 255 bytes
    expect: n1 refuses the hellos; new files appear only in the data directory
    why: otherwise a peer could choose where the node writes a file
    """
    scripted = await env.scripted()
    names = ("../../x", "/tmp/x", "a/b", "x\0y", "", "n" * 255, "ñ", "..\\x", "n 2", "n2\n")
    before = _files(env.folder)
    for name in names:
        other = env.peer("n9")
        other.node_id = name
        await expect_hello_refused(scripted, other, other.hello())
    client = await scripted.client()
    client.connection.send(client.peer.peers(*((name, "127.0.0.1:9") for name in names)))
    for name in names:
        client.connection.send(message("ACTOR_MSG", name, message=1))
        await client.lookup(name)
    made = {path for path in _files(env.folder) - before if "data" not in path.parts}
    if made:
        raise ExpectationFailed("no new files outside the data directory", ", ".join(map(str, sorted(made))))


def _files(folder: Path) -> set[Path]:
    """Return the relative paths of all files and directories under `folder`."""
    return {path.relative_to(folder) for path in folder.rglob("*")}


@case("T-09", "LAUNCH-2", harm=Harm.SECURITY, tools=("network",))
async def node_listens_on_loopback_only(env: CaseEnv) -> None:
    """By default, a node listens only on a loopback address.

    given: n1 is ready
    when: a client connects to its port at another address of this machine
    expect: the connection is refused
    why: any process that reaches the port can use every actor
    """
    scripted = await env.scripted()
    host = own_address()
    port = int(scripted.node.address.rpartition(":")[2])
    with socket.socket() as sock:
        sock.settimeout(env.scaled(2.0))
        try:
            sock.connect((host, port))
        except OSError:
            return
    raise ExpectationFailed(
        "the node to listen on loopback only", f"it accepts connections at another address, port {port}"
    )


@case("T-10", "ERROR-1", harm=Harm.SECURITY)
async def texts_of_peers_are_escaped_in_the_log(env: CaseEnv) -> None:
    """A node truncates and escapes text from peers before logging it.

    given: n1 is running
    when: a client sends an ERROR whose code, rule and text contain newlines, terminal escapes and a megabyte of
        text
    expect: standard error has no such line and no such escape, and less than 100,000 bytes
    why: otherwise a peer could forge log lines
    """
    scripted, client = await start_with_client(env)
    forged = "oops\n2024-01-01 00:00:00 INFO forged line\r\x1b[2J\x1b]0;title\x07\u202e\x00"
    client.connection.send(message("ERROR", "", code=forged, rule=forged, text=forged + "z" * (1 << 20)))
    client.connection.send(message("ERROR", forged, code="BAD_PAYLOAD", rule="PAYLOAD-2", text=forged))
    await client.connection.ping()
    written = (scripted.node.folder / "stderr.txt").read_bytes()
    lines = stderr_excerpt(scripted.node.folder / "stderr.txt", 100)
    if any(line.startswith("2024-01-01") for line in lines) or b"\x1b" in written or b"\0" in written:
        raise ExpectationFailed("the text of a peer to be escaped in the log", repr(written[-300:]))
    if len(written) > 100_000:
        raise ExpectationFailed("the text of a peer to be shortened in the log", f"{len(written):,} bytes")


@case("T-11", "VALUE-2", level=Level.STRICT, harm=Harm.SECURITY)
async def messages_are_not_logged(env: CaseEnv) -> None:
    """With default settings, a node does not log messages and values.

    given: n1 is running
    when: a client sends a secret to $echo, to $kv, to a missing actor, and in a value of an unknown type
    expect: answers, the last one UNKNOWN_TYPE; the secret is not on standard error
    why: logs are usually readable by more people than the data is
    """
    scripted, client = await start_with_client(env)
    secret = "swordfish-4711"
    for actor in ("$echo", "nobody"):
        client.connection.send(message("ACTOR_MSG", actor, message=secret))
        await client.ask(actor, secret)
    await client.ask("$kv", {"op": "put", "key": secret, "value": secret})
    await expect_unknown(env, client, Dataclass("m:Unknown", {"password": secret}))
    if secret.encode() in (scripted.node.folder / "stderr.txt").read_bytes():
        raise ExpectationFailed("no values of messages on standard error", "the secret")
