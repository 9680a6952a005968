"""Tests of the history client: it reports an outcome only if it is certain."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from conformance.harness.peer.answers import checked_raft_answer
from conformance.harness.workload.client import Client, read_answer
from conformance.harness.workload.generator import CLIENTS_MAX, Load, run_workload
from conformance.history.operation import Operation, request_of
from conformance.history.plan import MIXES, Keys, Plan
from conformance.outcome import ExpectationFailed
from conformance.wire.frame import FrameReader
from conformance.wire.message import Message, decode, encode, message
from tests.support import run

pytestmark = pytest.mark.real_time

type Answering = Callable[["StubNode", Message], dict[str, Any] | None]


def ok(value: Any, index: int = 5, term: int = 2) -> dict[str, Any]:
    return {"value": {"ok": True, "value": value, "index": index, "term": term}}


def no(code: str, *, definite: bool, leader: str | None = None) -> dict[str, Any]:
    return {"value": {"ok": False, "code": code, "definite": definite, "leader": leader, "text": "…"}}


@pytest.mark.parametrize(
    ("fields", "outcome"),
    [
        (ok(3), "ok"),
        (no("not_leader", definite=True, leader="n2"), "failed"),
        (no("bad_request", definite=True), "failed"),
        (no("uncertain", definite=False), "unknown"),
        (no("stopped", definite=False), "unknown"),
        ({"code": "ACTOR_NOT_FOUND", "text": "…"}, "failed"),
        ({"code": "MAILBOX_FULL", "text": "…"}, "failed"),
        ({"code": "ACTOR_STOPPED", "text": "…"}, "unknown"),
        ({"code": "ACTOR_FAILED", "text": "…"}, "unknown"),
        ({"code": "REPLY_TOO_LARGE", "text": "…"}, "unknown"),
        ({"code": "SOMETHING_NEW", "text": "…"}, "unknown"),
    ],
    ids=str,
)
def test_only_a_definite_response_marks_an_operation_ok_or_failed(fields: dict[str, Any], outcome: str) -> None:
    assert read_answer(message("ASK_RES", "", id=1, **fields)).outcome == outcome


@pytest.mark.parametrize(
    ("fields", "got"),
    [
        ({"value": "yes"}, "'yes'"),
        ({"value": {"ok": 1}}, "the wrong type of ok"),
        ({"value": {"ok": True}}, "no field value"),
        ({"value": {"ok": False, "definite": True}}, "no field code"),
        (ok([1]), "the wrong type of value"),
        (ok(1, index=True), "the wrong type of index"),
    ],
    ids=str,
)
def test_a_malformed_answer_is_a_failure_of_the_node(fields: dict[str, Any], got: str) -> None:
    with pytest.raises(ExpectationFailed) as raised:
        read_answer(message("ASK_RES", "", id=1, **fields))
    assert raised.value.got.startswith(got)


@pytest.mark.parametrize(
    ("op", "answer"),
    [("status", {"last_applied": 1}), ("digest", None), ("snapshot", {}), ("log", [[1, 1]]), ("log", 7)],
    ids=str,
)
def test_a_malformed_answer_of_raft_is_a_failure_of_the_node(op: str, answer: object) -> None:
    with pytest.raises(ExpectationFailed, match=f"raft {op} to answer"):
        checked_raft_answer(op, answer)


def test_requests_match_the_contract() -> None:
    assert request_of("cas", "k", (None, 2)) == {"op": "cas", "key": "k", "expect": None, "value": 2}
    assert request_of("get", "k", None) == {"op": "get", "key": "k"}
    assert request_of("incr", "k", 1) == {"op": "incr", "key": "k", "value": 1}


LONG = 30.0
"""A timeout in seconds that a busy machine does not reach."""


class StubNode:
    """A stub node that completes the handshake and answers asks with a function that the test provides."""

    def __init__(self, name: str, answering: Answering) -> None:
        self.name = name
        self.asked: list[Message] = []
        self.hello: Message | None = None
        self.pongs = 0
        self.hangs_up = False
        self._answering = answering
        self._server: asyncio.Server | None = None

    async def __aenter__(self) -> StubNode:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None
        self._server.close()

    @property
    def address(self) -> str:
        assert self._server is not None
        host, port = self._server.sockets[0].getsockname()
        return f"{host}:{port}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        frames = FrameReader()
        while data := await reader.read(65536):
            frames.feed(data)
            while (frame := frames.next_frame()) is not None:
                for said in self._heed(decode(frame)):
                    writer.write(encode(said).encode())
                if self.hangs_up:
                    break
            if self.hangs_up:
                break
        writer.close()

    def _heed(self, said: Message) -> list[Message]:
        match said.kind:
            case "PEER_LIST.hello":
                self.hello = said
                fields = {**said.fields, "boot_id": self.name.encode().rjust(16), "member": True}
                return [message("PEER_LIST.hello", self.name, **fields)]
            case "PEER_LIST.peers":
                return [message("PING", "", id=7, pong=False)]
            case "PING":
                self.pongs += said["pong"]
                return []
            case "ASK_REQ":
                self.asked.append(said)
                fields = self._answering(self, said) or {}
                return [message("ASK_RES", "", id=said["id"], **fields)] if fields else []
            case kind:
                raise AssertionError(f"a client says {kind}")


def do(stubs: list[StubNode], act: Callable[[Client], Awaitable[Operation]]) -> Operation:
    """Run one client operation against the stub nodes, starting with the first, and return the operation."""

    async def main() -> Operation:
        for stub in stubs:
            await stub.__aenter__()
        addresses = {stub.name: stub.address for stub in stubs}
        client = Client(1, addresses, time.monotonic, random.Random(1), attempt_seconds=LONG, timeout=LONG)
        client._favourite = stubs[0].name  # so that the first try is known
        try:
            return await act(client)
        finally:
            await client.close()
            for stub in stubs:
                await stub.__aexit__()

    return run(main())


def test_client_identifies_itself_answers_pings_and_asks_the_kv_actor() -> None:
    stub = StubNode("n1", lambda _, said: ok(None))
    operation = do([stub], lambda client: client.run("put", "x", 1))
    assert stub.hello is not None
    assert (stub.hello["member"], stub.hello["lane"], stub.pongs) == (False, "actor", 1)
    [asked] = stub.asked
    assert (asked.name, asked["message"]) == ("$kv", {"op": "put", "key": "x", "value": 1})
    assert (operation.outcome, operation.index, operation.term, operation.node) == ("ok", 5, 2, "n1")
    assert operation.returned is not None
    assert operation.called < operation.returned


def test_a_follower_s_refusal_leads_to_the_leader_within_one_operation() -> None:
    follower = StubNode("n1", lambda _, said: no("not_leader", definite=True, leader="n2"))
    leader = StubNode("n2", lambda _, said: ok(7))
    operation = do([follower, leader], lambda client: client.run("get", "x"))
    assert (operation.outcome, operation.value, operation.node) == ("ok", 7, "n2")
    assert [len(stub.asked) for stub in (follower, leader)] == [1, 1]


def test_timed_out_request_has_unknown_outcome_and_is_not_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    def let_the_time_pass(_stand: StubNode, _said: Message) -> None:
        loop = asyncio.get_running_loop()
        clock = loop.time
        monkeypatch.setattr(loop, "time", lambda: clock() + LONG)

    silent, other = StubNode("n1", let_the_time_pass), StubNode("n2", lambda _, said: ok(7))
    operation = do([silent, other], lambda client: client.run("incr", "x", 1))
    assert (operation.outcome, operation.returned, operation.value) == ("unknown", None, None)
    assert (len(silent.asked), len(other.asked)) == (1, 0)


async def test_request_to_an_unreachable_node_is_known_to_have_no_effect() -> None:
    """The client tries another node, and reports failed if it can reach none in time."""
    client = Client(1, {"n1": "127.0.0.1:9"}, time.monotonic, random.Random(1), timeout=0.1)
    operation = await client.run("put", "x", 1)
    assert operation.outcome == "failed"
    assert operation.returned is not None


def hang_up(stub: StubNode, _: Message) -> None:
    stub.hangs_up = True


@pytest.mark.parametrize(
    ("answering", "outcome"),
    [
        (lambda *_: no("bad_request", definite=True), "failed"),
        (lambda *_: no("uncertain", definite=False), "unknown"),
        (hang_up, "unknown"),
    ],
)
def test_permanent_errors_and_unknown_outcomes_are_not_retried(answering: Answering, outcome: str) -> None:
    stub = StubNode("n1", answering)
    operation = do([stub], lambda client: client.run("incr", "x", 1))
    assert (operation.outcome, len(stub.asked)) == (outcome, 1)


# --------------------------------------------------------------------------------------------------- workloads


def drawn(seed: int, count: int = 400) -> list[tuple[str, str, Any]]:
    rng = random.Random(seed)
    plan = Plan(rng, Keys(rng, 2, operations_per_key=50))
    return [plan.next(1 + number % 3) for number in range(count)]


def test_workload_plan_is_deterministic_and_writes_unique_values() -> None:
    steps = drawn(5)
    assert steps == drawn(5)
    assert steps != drawn(6)
    written = [
        argument[1] if op == "cas" else argument for op, _, argument in steps if op in ("put", "cas", "append")
    ]
    assert len(written) == len(set(written)) > 50
    assert {op for op, _, _ in steps} == {op for mix in MIXES.values() for op, _ in mix}
    uses = [sum(key == used for _, used, _ in steps) for key in {key for _, key, _ in steps}]
    assert max(uses) == 50


def test_generated_cas_expects_the_last_value_its_client_saw() -> None:
    rng = random.Random(1)
    plan = Plan(rng, Keys(rng, 3, operations_per_key=100_000))
    register = next(key for op, key, _ in (plan.next(1) for _ in range(100)) if op == "put")
    plan.learn(Operation(1, "get", register, None, 0, 1, "ok", "seen"))
    plan.learn(Operation(1, "get", register, None, 0, None, "unknown"))
    expected = next(argument[0] for op, _, argument in (plan.next(1) for _ in range(400)) if op == "cas")
    assert expected == "seen"


def test_too_many_clients_are_refused() -> None:
    with pytest.raises(ValueError, match="1 to 6, not 7"):
        Load(clients=CLIENTS_MAX + 1)


async def test_workload_stops_at_its_target_and_completes_operations_in_flight() -> None:
    def is_enough(history: list[Operation]) -> bool:
        return len(history) >= 40

    async with StubNode("n1", lambda _, said: ok(None)) as stub:
        addresses = {"n1": stub.address}
        history = await run_workload(
            addresses, random.Random(1), time.monotonic, is_enough, attempt_seconds=LONG
        )
    assert 40 <= len(history) < 40 + CLIENTS_MAX
    assert {operation.client for operation in history} == {1, 2, 3, 4}
    assert {operation.outcome for operation in history} == {"ok"}
