"""`calls` prints a line for each call with its retries, and `stats` measures the same calls."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from conformance.wire.batch import RECOVERED, STRICT
from conformance.wire.message import Entry, encode, message
from conformance.wire.value import Dataclass, pack
from tests.tools.wire_dump.packets import RST, Packet, TcpBuilder, pcap
from tests.tools.wire_dump.running import Tool
from tests.tools.wire_dump.samples import DATA, answer, heartbeat
from wire_dump.calls import pairing

SELL = Dataclass("shop:Sell", {"seats": 2})
SESSION = bytes(range(16))


def ask(id: int, actor: str = "desk", value: object = SELL, **fields: object) -> bytes:
    return encode(message("ASK_REQ", actor, id=id, message=value, **fields)).encode()


def reply(id: int, **fields: object) -> bytes:
    return encode(message("ASK_RES", "", id=id, **(fields or {"value": None}))).encode()


def append(id: int, *commands: object) -> bytes:
    pairs = [[pack(command), None] for command in commands]
    return ask(id, "$log", {"op": "append", "term": 1, "serial": id, "commands": pairs})


def requests(kind: str, *items: object) -> bytes:
    session = SESSION if kind == "message" else b""
    return encode(message("REQUESTS", "", requests=pack([kind, session, 1, list(items)]))).encode()


def sell(id: int, serial: int, actor: str = "event/a") -> list[object]:
    return [id, serial, 0, actor, pack(SELL), None, None]


def response(id: int, status: str = "ok", data: bytes = b"\xc0") -> bytes:
    return encode(message("RESPONSES", "", responses=pack([[id, status, data]]))).encode()


def calls(tool: Tool, capture: object, *options: object, fields: tuple[str, ...] = ("outcome",)) -> list[Any]:
    """Return the given fields of each call that is printed."""
    result = tool("calls", capture, "-o", "json", *options)
    assert (result.status, result.err) == (0, "")
    return [tuple(json.loads(line)[name] for name in fields) for line in result.lines]


def test_each_kind_of_call_has_a_line_and_a_latency(tool: Tool) -> None:
    tcp = TcpBuilder().greet().send(heartbeat("n1", 1)).send(answer("n2", 1), back=True)
    tcp.send(ask(1)).later(0.009).send(reply(1), back=True)
    tcp.send(append(2, SELL)).later(0.019).send(reply(2, value={"outcomes": [7]}), back=True)
    tcp.send(requests("message", sell(2, 1))).later(0.029).send(response(2), back=True)
    assert [" ".join(line.split()) for line in tool("calls", tcp.file()).lines[1:]] == [
        "0.006000 10.0 n1 → n2 ask desk shop:Sell ok #5",
        "0.017000 20.0 n1 → n2 append $log shop:Sell ok index=7 #7",
        "0.038000 30.0 n1 → n2 message event/a shop:Sell ok #9",
    ]
    latencies = json.loads(tool("stats", tcp.file(), "-o", "json").out)["latencies"]
    assert {name: row["most"] for name, row in latencies.items()} == {
        "APPEND_ENTRIES_REQ → APPEND_ENTRIES_RES": 0.001,
        "ASK_REQ → ASK_RES": 0.01,
        "forwarded append": 0.02,
        "replicated message": 0.03,
    }


def test_failures_are_named_but_an_ordinary_reply_is_not_interpreted(tool: Tool) -> None:
    relayed = ["ask", "game/a", None, "Enter", pack(None), None]
    error = pack(Dataclass("casty:Error", {"value": ["shop:SoldOut", "no seats", [], {}]}))
    tcp = TcpBuilder().greet()
    for request, answered in (
        (ask(1), reply(1, code="ACTOR_FAILED", error_type="KeyError", text="x")),
        (ask(2), reply(2, value={"code": "blue"})),
        (ask(3, "$relay", relayed), reply(3, value=["error", "no_host", "no", "x"])),
        (append(4, "a", 5), reply(4, value={"outcomes": [3, {"code": "uncertain", "text": "x"}]})),
        (requests("message", sell(5, 1)), response(5, "failed", b"$OverloadedError: shed")),
        (requests("message", sell(6, 2)), response(6, "rejected", pack(["shop:SoldOut", "no seats", error]))),
    ):
        tcp.send(request).send(answered, back=True)
    assert calls(tool, tcp.file(), fields=("actor", "message", "outcome")) == [
        ("desk", "shop:Sell", "ACTOR_FAILED KeyError"),
        ("desk", "shop:Sell", "ok"),
        ("game/a", "Enter", "error no_host"),
        ("$log", "str", "ok index=3"),
        ("$log", "int", "uncertain"),
        ("event/a", "shop:Sell", "failed $OverloadedError"),
        ("event/a", "shop:Sell", "rejected shop:SoldOut"),
    ]


RETRIES: dict[str, tuple[Callable[[int], bytes], bytes, bytes]] = {
    "message": (lambda id: requests("message", sell(id, 1)), response(1, "not_executed", b"x"), response(2)),
    "query": (
        lambda id: requests("query", [id, "event/a", pack(SELL), None]),
        response(1, "not_executed", b"x"),
        response(2),
    ),
    "append": (
        lambda id: append(id, SELL),
        reply(1, value={"code": "not_executed", "text": "x"}),
        reply(2, value={"outcomes": [1]}),
    ),
}


@pytest.mark.parametrize("kind", RETRIES)
def test_retried_call_lasts_from_its_first_attempt(tool: Tool, kind: str) -> None:
    request, refusal, success = RETRIES[kind]
    tcp = TcpBuilder().greet().send(request(1)).send(refusal, back=True)
    tcp.later(1).send(request(2)).send(success, back=True)
    assert calls(tool, tcp.file(), fields=("kind", "seconds", "earlier_attempts")) == [
        (kind, 1.003, [{"dst": "n2", "outcome": "not_executed"}])
    ]


@pytest.mark.parametrize("kind", ["query", "append"])
def test_equal_request_is_no_retry_if_it_is_concurrent_or_much_later(tool: Tool, kind: str) -> None:
    request, refusal, success = RETRIES[kind]
    concurrent = TcpBuilder().greet().send(request(1)).send(request(2)).send(success, back=True)
    later = TcpBuilder().greet().send(request(1)).send(refusal, back=True).later(60).send(request(2))
    for tcp in (concurrent, later):
        assert calls(tool, tcp.file(), fields=("earlier_attempts",)) == [([],), ([],)]


def test_unanswered_call_lasts_until_its_timeout_its_connection_or_the_input_ends(tool: Tool) -> None:
    tcp = TcpBuilder().greet().send(ask(1)).send(ask(2, timeout_ms=500)).later(2).send(heartbeat("n1", 1))
    fields = ("seconds", "outcome")
    assert calls(tool, tcp.file(), fields=fields) == [(2.002, "unanswered"), (0.5, "unanswered")]
    assert ">2002.0" in tool("calls", tcp.file()).out
    assert calls(tool, tcp.end(flags=RST).file(), fields=fields)[0] == (2.003, "connection closed")
    assert calls(tool, tcp.send(reply(1), back=True).file(), fields=fields)[0] == (2.004, "ok")


def test_slower_than_keeps_unanswered_calls_and_omits_long_polls(tool: Tool) -> None:
    poll = requests("observe", [4, "event/a", pack(SELL), None, bytes(16)])
    tcp = TcpBuilder().greet().send(ask(1, "fast")).send(reply(1), back=True)
    tcp.send(ask(2, "slow")).send(ask(3, "stuck")).send(poll).later(1).send(reply(2), back=True)
    assert calls(tool, tcp.file(), "--slower-than", 0.5, fields=("actor",)) == [("slow",), ("stuck",)]
    assert len(calls(tool, tcp.file())) == 4


@pytest.mark.parametrize("service", ["$actors", "$commands"])
def test_a_watch_is_a_long_poll(tool: Tool, service: str) -> None:
    """[WATCH-1, EXECUTE-7] A watch is neither slow nor unanswered, unlike a user's message of that name."""
    watch = {"op": "watch"}
    tcp = TcpBuilder().greet().send(ask(1, service, watch)).send(ask(2, service, watch))
    tcp.send(ask(3, "desk", watch)).send(ask(4, service, {"op": "open"})).later(10)
    capture = tcp.send(reply(1), back=True).send(reply(3), back=True).send(reply(4), back=True).file()
    slow = calls(tool, capture, "--slower-than", 1, fields=("actor", "message"))
    assert slow == [("desk", "watch"), (service, "open")]
    assert tool("calls", capture).out.count("(long poll)") == 2
    stats = tool("stats", capture).out
    assert "ASK_REQ → ASK_RES (long poll)" in stats and "unanswered 0," in stats


def test_options_select_whole_calls(tool: Tool) -> None:
    tcp = TcpBuilder().greet().send(requests("message", sell(1, 1), sell(2, 2, "event/b"))).later(1)
    capture = tcp.send(response(1), back=True).send(response(2), back=True).file()
    a, b = ("event/a", "ok"), ("event/b", "ok")
    for options, expected in (
        (("-f", 'actor == "event/b"'), [b]),
        (("-f", 'src == "n1"'), [a, b]),
        (("--until", 0.5), [a, b]),
        (("--since", 0.5), []),
        (("-c", 1), [a]),
        (("--redact", "*.*", "-c", 1), [("«redacted»", "ok")]),
    ):
        assert calls(tool, capture, *options, fields=("actor", "outcome")) == expected, options


def test_oldest_call_counts_as_unanswered_if_too_many_are_in_flight(
    tool: Tool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pairing, "IN_FLIGHT_MAX", 2)
    tcp = TcpBuilder().greet().send(ask(1) + ask(2) + ask(3)).send(reply(1) + reply(2) + reply(3), back=True)
    assert calls(tool, tcp.file()) == [("unanswered",), ("ok",), ("ok",)]


def stats(tool: Tool, capture: object, *options: object) -> tuple[dict[str, int], int]:
    """Return the number of latencies in each row, and the number of unanswered calls."""
    found = json.loads(tool("stats", capture, "-o", "json", *options).out)
    return {name: row["count"] for name, row in found["latencies"].items()}, found["unanswered"]


def test_queries_that_differ_only_far_into_their_messages_are_two_calls(tool: Tool) -> None:
    first, second = (requests("query", [id, "event/a", pack("x" * 500 + str(id)), None]) for id in (1, 2))
    tcp = TcpBuilder().greet().send(first).send(response(1, "not_executed", b"x"), back=True)
    capture = tcp.later(5).send(second).send(response(2), back=True).file()
    assert sorted(calls(tool, capture, fields=("outcome", "seconds"))) == [
        ("not_executed", 0.001),
        ("ok", 0.001),
    ]
    assert stats(tool, capture) == ({"replicated query": 2}, 0)


@pytest.mark.parametrize("pause", [11, 3600])
def test_numbered_message_is_one_call_however_late_its_retry(tool: Tool, pause: int) -> None:
    request, refusal, success = RETRIES["message"]
    tcp = TcpBuilder().greet().send(request(1)).send(refusal, back=True)
    capture = tcp.later(pause).send(request(2)).send(success, back=True).file()
    assert calls(tool, capture, "--slower-than", 10, fields=("seconds",)) == [(pause + 0.003,)]


@pytest.mark.parametrize("serials", [(1, 2, 3), (1, 1, 1)])
def test_refused_messages_and_their_retries_count_toward_the_limit(
    tool: Tool, monkeypatch: pytest.MonkeyPatch, serials: tuple[int, ...]
) -> None:
    monkeypatch.setattr(pairing, "IN_FLIGHT_MAX", 2)
    tcp = TcpBuilder().greet()
    for id, serial in enumerate(serials):
        tcp.send(requests("message", sell(id, serial))).send(response(id, "overloaded", b"x"), back=True)
    tcp.send(requests("message", sell(9, 1))).send(response(9), back=True)
    assert ("ok", []) in calls(tool, tcp.file(), fields=("outcome", "earlier_attempts"))


def test_redaction_does_not_change_how_frames_are_paired(tool: Tool) -> None:
    tcp = TcpBuilder().greet().send(append(1, "a")).send(reply(1, value={"outcomes": [None]}), back=True)
    tcp.send(append(2, "b")).send(reply(2, value={"outcomes": [1]}), back=True)
    capture = tcp.send(requests("message", sell(3, 1))).send(response(3), back=True).file()
    assert stats(tool, capture, "--redact", "a.*") == ({"forwarded append": 2, "replicated message": 1}, 0)
    assert calls(tool, capture, "--redact", "a.*") == [("ok index=1",), ("ok",), ("not_executed",)]


@pytest.mark.parametrize("option", ["ticket/a.*", "ticket/a.card", "*.card"])
def test_redaction_covers_both_hops_of_a_relayed_call_and_its_outcomes(tool: Tool, option: str) -> None:
    secret = pack(Dataclass("Pay", {"card": "secret"}))
    frames = [
        ask(1, "$relay", ["ask", "ticket/a", None, "Pay", secret, secret]),
        ask(2, "ticket/a", ["client ask", 5, ["Pay", secret, secret]]),
        reply(1, value=["reply", secret]),
        reply(2, value=["rejected", "secret", secret]),
        reply(3, value=["failed", "KeyError", "secret"]),
    ]
    for frame in frames:
        assert b"secret".hex() in tool(frame, "-o", "hex").out
        for form in ("text", "json", "hex"):
            hidden = tool(frame, "--redact", option, "-o", form, "--show-payload").out
            assert hidden and "secret" not in hidden and b"secret".hex() not in hidden


SECRET = pack(Dataclass("Pay", {"card": "secret"}))
EXECUTE = {"op": "execute", "session": b"s" * 16, "first_unacked": 3, "commands": [[3, b"secret", SECRET, 5.0]]}


def test_execute_and_its_results_are_readable(tool: Tool) -> None:
    """[EXECUTE-6]"""
    text = "execute session=73737373… first_unacked=3 sequence=3 Pay(card='secret') key='secret'"
    assert text in tool(ask(1, "$commands", EXECUTE), "-f", 'command.card == "secret"').out
    answer = reply(1, value={"index": 9, "results": [["ok", pack(7)], ["expired", b""]]})
    assert "index=9 results=[ok 7, expired]" in tool(answer).out


def test_redaction_covers_execute_its_results_and_the_readers_of_the_log(tool: Tool) -> None:
    frames = [
        ask(1, "$commands", EXECUTE),
        reply(1, value={"index": 9, "results": [["ok", SECRET]]}),
        reply(2, value={"commands": [[9, 1, 1000, 0, SECRET]]}),
        reply(3, value={"result": "ok", "entries": [{"index": 9, "command": SECRET}]}),
    ]
    for frame in frames:
        assert b"secret".hex() in tool(frame, "-o", "hex").out
        hidden = tool(frame, "--redact", "*.card", "-o", "hex").out
        assert hidden and b"secret".hex() not in hidden


def test_a_published_message_is_decoded_unless_it_is_redacted(tool: Tool) -> None:
    """[TOPIC-1]"""
    frame = encode(message("ACTOR_MSG", "$topics", message=["message", "room/7", SECRET])).encode()
    assert "actor=$topics topic='room/7' Pay(card='secret')" in tool(frame).out
    hidden = tool(frame, "--redact", "*.card", "-o", "hex").out
    assert hidden and b"secret".hex() not in hidden


def test_redaction_covers_optional_fields(tool: Tool) -> None:
    frame = ask(1, value=Dataclass("Pay", {"card?": pack("secret"), "payer?": pack({"card": "secret"})}))
    assert tool(frame, "-o", "hex").out.count(b"secret".hex()) == 2
    assert b"secret".hex() not in tool(frame, "--redact", "desk.card", "-o", "hex").out


def test_redaction_keeps_only_the_status_of_each_attempt(tool: Tool) -> None:
    tcp = TcpBuilder().greet().send(requests("message", sell(1, 1)))
    tcp.send(response(1, "overloaded", b"x"), back=True).send(requests("message", sell(2, 1)))
    capture = tcp.send(response(2, "failed", b"card 4111 was declined"), back=True).file()
    assert calls(tool, capture, "--redact", "a.b", fields=("outcome", "earlier_attempts")) == [
        ("failed «redacted»", [{"dst": "n2", "outcome": "overloaded"}])
    ]
    assert "4111" in tool("calls", capture).out
    assert "4111" not in tool("calls", capture, "--redact", "a.b").out


def test_filter_sees_each_request_of_a_batch_alone(tool: Tool) -> None:
    tcp = TcpBuilder().greet().send(append(1, "A", "B")).send(reply(1, value={"outcomes": [1, 2]}), back=True)
    tcp.send(requests("message", sell(2, 1), [3, 2, 0, "event/a", pack({"seats": 9}), None, None]))
    capture = tcp.send(response(2), back=True).file()
    for expression, expected in (
        ('command == "A"', "ok index=1"),
        ('command != "A"', "ok index=2"),
        ("message.seats == 2", "ok"),
        ("requests.serial == 2", "unanswered"),
    ):
        assert calls(tool, capture, "-f", expression) == [(expected,)], expression


@pytest.mark.parametrize(
    "expression",
    [
        'responses.status == "rejected"',
        'not responses.status == "ok"',
        'actor == "desk" or code',
        "type == ANS",
        'kind == "RESPONSES"',
        "error",
        "term > 1",
    ],
)
def test_calls_refuses_a_filter_on_what_no_request_has(tool: Tool, expression: str) -> None:
    result = tool("calls", ask(1), "-f", expression)
    assert (result.status, result.out) == (64, "")
    assert "to select by outcome, pipe the output to grep" in result.err


def test_stats_finds_the_responses_that_its_options_do_not_select(tool: Tool) -> None:
    slow = DATA / "slow.pcap.gz"
    rows, unanswered = stats(tool, slow, "-f", 'actor == "event/jazz"')
    assert (rows["replicated message"], unanswered) == (4, 0)
    assert stats(tool, slow, "-f", "command.cents == 451")[0]["forwarded append"] == 1
    capture = TcpBuilder().greet().send(ask(1)).send(ask(2)).later(1).send(reply(1), back=True).file()
    assert stats(tool, capture, "-f", "type == ASK and id == 1") == ({"ASK_REQ → ASK_RES": 1}, 0)
    assert stats(tool, capture, "--until", 0.5) == ({"ASK_REQ → ASK_RES": 1}, 1)
    assert stats(tool, capture, "--since", 0.5) == ({}, 0)
    assert stats(tool, capture, "-f", "type == ASK", "-c", 1) == ({}, 0)


@pytest.mark.parametrize("outcomes", [[5], [], [5, 6, 7, 8], 5, [True, -1, "x"]])
def test_append_without_a_valid_outcome_for_each_command_is_malformed(tool: Tool, outcomes: object) -> None:
    tcp = TcpBuilder().greet().send(append(1, "a", "b", "c"))
    assert (
        calls(tool, tcp.send(reply(1, value={"outcomes": outcomes}), back=True).file()) == [("malformed",)] * 3
    )


def test_rows_line_up_with_the_heading(tool: Tool) -> None:
    tcp = TcpBuilder().greet().send(ask(1)).send(ask(2, "a" * 30)).send(ask(3, "b" * 52)).send(ask(4))
    heading, *rows = tool("calls", tcp.file()).lines
    assert [row.index("unanswered") for row in rows] == [heading.index("outcome")] * 4


def test_calls_warns_of_gaps_and_escapes_control_characters(tool: Tool) -> None:
    tcp = TcpBuilder().greet().send(ask(1, value=["\x1b[2J"])).send(reply(1), back=True, captured=9)
    result = tool("calls", tcp.file())
    assert r"\x1b[2J" in result.out
    assert "calls may be missing or seem unanswered" in result.err


@pytest.mark.parametrize("prefix", [b"", STRICT, RECOVERED + bytes(8) + STRICT])
def test_commands_are_decoded_for_text_json_and_filters_unless_redacted(tool: Tool, prefix: bytes) -> None:
    fields = {"term": 1, "seq": 1, "prev_log_index": 1, "prev_log_term": 1, "leader_commit": 0}
    entries = [Entry(term=1, kind="command", data=prefix + pack(SELL))]
    logged = encode(message("APPEND_ENTRIES_REQ", "n1", entries=entries, **fields)).encode()
    capture = append(1, SELL) + logged + heartbeat("n1", 2)
    assert tool(capture).out.count("shop:Sell(seats=2)") == 2
    found = tool(capture, "-f", 'command == "shop:Sell" and command.seats == 2', "-o", "json").lines
    assert [json.loads(line)["commands"] for line in found] == [[{"$type": "shop:Sell", "seats": 2}]] * 2
    for form in ("text", "json", "hex"):
        hidden = tool(capture, "--redact", "desk.card", "-o", form).out
        assert "Sell" not in hidden and b"Sell".hex() not in hidden


def test_forwarding_members_are_named_without_their_handshakes(tool: Tool) -> None:
    """n2 names itself in a later read, which leaves n3 as the only other follower."""
    found = calls(
        tool, DATA / "forwarded.pcap.gz", "-f", 'command == "flags.model:SetFlag"', fields=("src", "dst")
    )
    assert found == [("n2", "n1"), ("n3", "n1"), ("n2", "n1"), ("n2", "n1")]


def test_forwarding_member_keeps_its_address_if_two_followers_fit(tool: Tool) -> None:
    found = calls(tool, DATA / "slow.pcap.gz", "-f", 'command == "shop:SetPrice"', fields=("src",))
    assert found == [("127.0.0.1:58502",), ("127.0.0.1:55858",)]


def test_forwarding_member_is_named_by_its_host(tool: Tool) -> None:
    def between(host: int, port: int, tcp: TcpBuilder) -> list[Packet]:
        """Move the client's end of a connection to another host and port."""
        old_port, new_port = (50000).to_bytes(2), port.to_bytes(2)
        return [
            each._replace(
                data=each.data[:24].replace(b"\x0a\0\0\1", bytes([10, 0, 0, host])).replace(old_port, new_port)
                + each.data[24:]
            )
            for each in tcp.packets
        ]

    packets: list[Packet] = []
    for host in (3, 4):
        raft = TcpBuilder().open().send(heartbeat("n2", 1), back=True).send(answer(f"n{host}", 1))
        packets += between(host, 50001, raft)
    packets += between(4, 50002, TcpBuilder().send(append(1, SELL)))
    assert calls(tool, pcap(packets), fields=("src", "dst")) == [("n4", "n2")]
