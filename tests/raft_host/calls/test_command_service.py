"""Who may use `$commands`, and what it does with malformed requests (EXECUTE-6)."""

import asyncio
from contextlib import asynccontextmanager, closing

import msgpack
import pytest

import casty
from casty import NotExecutedError, NotPermittedError
from casty.raft_host.members.schemas import MemberSchemas
from casty.wire.member_schema import CALLBACK, STORE, Schema
from tests.cluster.harness import BOUND, CLUSTER, node
from tests.raft_host.desks import Desks, DrawNumber, NumberDesk, TurnedAwayError, draw, outcome
from tests.raft_host.harness import raft_of
from tests.support.peers import peer_of
from tests.support.tls import authority

pytestmark = pytest.mark.extended

REFUSED = NotPermittedError, "no"


async def use_the_log(source):
    async def first_name():
        return (await anext(source.commands(after=0)))[0].name

    return await outcome(draw(source, "egg", timeout=BOUND)), await outcome(first_name())


@asynccontextmanager
async def only_member(apply, **options):
    system = node(size=1, node_id="n1", **options)
    system.set_apply_callback(apply, clients=True)
    async with system:
        await system.wait_ready(BOUND)
        yield system


@pytest.mark.parametrize(
    ("clients", "expected"), [(False, [(REFUSED, REFUSED)] * 2), (True, [(2, "ale"), (3, "ale")])]
)
async def test_clients_and_other_nodes_use_the_log_only_if_the_members_allow_it(cluster, clients, expected):
    """[EXECUTE-6]"""
    desks = await Desks.start(cluster, clients=clients)
    await desks.append("n1", "ale")
    async with cluster.connect() as client:
        assert [await use_the_log(source) for source in (client, desks.node)] == expected
    assert len(desks["n1"].names) == (3 if clients else 1)


@pytest.mark.real_time
async def test_a_limited_certificate_is_refused_although_clients_are_allowed(tmp_path):
    """[EXECUTE-6]"""
    ca = authority(tmp_path)
    desk = NumberDesk()
    async with only_member(desk.apply, tls=ca.issue("n1")) as member:
        for only, expected in ((), (1, "egg")), (("order",), (REFUSED, REFUSED)):
            tls = ca.issue("web", role="client", only=only)
            async with casty.connect([str(member.listen)], cluster=CLUSTER, tls=tls) as client:
                assert await use_the_log(client) == expected
    assert desk.names == ["egg"]


@pytest.mark.real_time
async def test_a_blocking_client_executes_and_watches():
    """[EXECUTE-3], [EXECUTE-7]"""

    def use(seed):
        with casty.connect_blocking([seed], cluster=CLUSTER) as client:
            numbers = [draw(client, name, idempotency_key=name, timeout=BOUND) for name in ("a", "b", "a")]
            with pytest.raises(TurnedAwayError):
                draw(client, "bad", timeout=BOUND)
            with closing(client.commands(after=0)) as commands:
                first, at = next(commands)
            with closing(client.commands(after=at.index)) as commands:
                return numbers, first, next(commands)[0]

    async with only_member(NumberDesk().apply) as member:
        got = await asyncio.to_thread(use, str(member.listen))
    assert got == ([1, 2, 1], DrawNumber("a"), DrawNumber("b"))


def request(session, commands, first_unacked=1):
    return {"op": "execute", "session": session, "first_unacked": first_unacked, "commands": commands}


def item(sequence, value=7, key=b""):
    return [sequence, key, msgpack.packb(value), None]


@asynccontextmanager
async def session_of_a_client():
    """Yield the only member, the commands that it has applied, a function that asks it, and a session."""
    applied = []

    def apply(command: int):
        applied.append(command)
        return len(applied)

    async with only_member(apply) as member, peer_of(member) as peer:

        async def ask(message):
            return (await peer.ask("$commands", message))["value"]

        yield member, applied, ask, (await ask({"op": "open"}))["session"]


async def test_a_malformed_request_is_refused_and_appends_nothing():
    """[EXECUTE-6]"""
    async with session_of_a_client() as (member, _, ask, session):
        before = raft_of(member).log.last_index
        for message in (
            {},
            {"op": "drop"},
            {"op": "watch"},
            {"op": "watch", "after": "0"},
            request("session", [item(1)]),
            request(session[1:], [item(1)]),
            request(session, []),
            request(session, [item(number + 1) for number in range(1025)]),
            request(session, [item(1), item(2)[:3]]),
            request(session, [item(0)], first_unacked=0),
            request(session, [item(1)], first_unacked=2),
            request(session, [item(1 << 63)]),
            request(session, [item(1, key=bytes(256))]),
            request(session, [[1, b"", "text", None]]),
            request(session, [[1, b"", b"\x07", "soon"]]),
        ):
            assert (await ask(message))["code"] == "invalid", message
        assert raft_of(member).log.last_index == before


async def test_only_the_unreadable_commands_of_a_request_are_refused():
    """[EXECUTE-6] A caller's bytes never become a header, a batch, or a command that halts the callback."""
    async with session_of_a_client() as (member, applied, ask, session):
        unreadable = [b"", b"\xc1\x00\x03\x92\x01\x09\x07", b"\x07\x07", b"\x92\x01", msgpack.packb("no int")]
        commands = [[number, b"", data, None] for number, data in enumerate(unreadable, 1)]
        answer = await ask(request(session, [*commands, item(9)]))
        assert [status for status, _ in answer["results"]] == ["invalid"] * 5 + ["ok"]
        assert (applied, member.health().is_ready) == ([7], True)


async def test_a_copy_a_late_command_and_an_unknown_session_do_not_run():
    """[EXECUTE-2], [EXECUTE-3]"""
    async with session_of_a_client() as (_, applied, ask, session):

        async def result(sequence, first_unacked=1, session=session):
            return (await ask(request(session, [item(sequence, sequence)], first_unacked)))["results"][0]

        assert [await result(2), await result(2)] == [["ok", b"\x01"]] * 2
        assert await result(1) == ["overtaken", b""]
        assert await result(3, first_unacked=3) == ["ok", b"\x02"]
        assert await result(2) == ["forgotten", b""]
        assert await result(4, session=bytes(16)) == ["expired", b""]
        assert applied == [2, 3]


@pytest.mark.parametrize("schema", [None, Schema(frozenset({CALLBACK, STORE}), None)], ids=["outside", "2.0"])
async def test_a_member_without_sessions_keeps_headers_out_of_the_log(cluster, monkeypatch, schema):
    """[EXECUTE-1] `append_command` works as before, even with a version, and `execute` names the members."""
    monkeypatch.setattr(MemberSchemas, "readable", schema and schema.encode())
    monkeypatch.setattr(MemberSchemas, "checksum", lambda self: 0)
    applied = []
    await cluster.start(3, lambda system: system.set_apply_callback(applied.append, version=1))
    leader = await cluster.leader()
    for name in cluster.systems:
        with pytest.raises(NotExecutedError, match=r"but n., n. cannot read its commands.*append_command"):
            await cluster.run_on(name, lambda system: system.execute(8))
    assert await cluster.run_on(leader, lambda system: system.append_command(7))
    await asyncio.sleep(1)
    log = raft_of(cluster.systems[leader]).log
    assert (applied, log.entry(log.last_index).data) == ([7] * 3, b"\xc1\xc0\x07")
