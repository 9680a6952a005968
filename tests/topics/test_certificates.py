"""Who may use topics under TLS, and with which values. TLS needs real sockets."""

from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest

from casty import Done, NotPermittedError
from casty.base import _protocol as p
from tests.cluster.harness import client, meshed, node, within
from tests.support.peers import peer_of
from tests.support.tls import authority
from tests.topics.support import UNREADABLE, Headline, news, publish
from tests.topics.test_protocol import number, say

pytestmark = [pytest.mark.real_time, pytest.mark.extended]


@dataclass(frozen=True)
class UndeclaredAttachment:
    pass


@asynccontextmanager
async def member(ca):
    async with node(size=1, node_id="n1", tls=ca.issue("n1")) as system:
        await system.wait_ready()
        yield system


def outsider(ca, seed, name, **rights):
    return client(seed, size=1, node_id=name, tls=ca.issue(name, **{"role": "client"} | rights))


async def next_message(events):
    """Skip the gaps that a busy machine causes, by delaying a peer's answer."""
    while getattr(event := await within(anext(events)), "reason", None) == "connection":
        pass
    return event


async def test_nodes_with_client_certificates_exchange_messages_with_a_member_and_each_other(tmp_path):
    """[TOPIC-3]"""
    ca = authority(tmp_path)
    async with member(ca) as n1, outsider(ca, n1, "web1") as web1, outsider(ca, n1, "web2") as web2:
        await meshed(n1, web1, web2)
        for here, there in ((n1, web1), (web1, n1), (web1, web2)):
            async with news(here).subscribe() as events:
                await publish(there, 1)
                assert await next_message(events) == Headline(1)


@pytest.mark.parametrize(
    "make_message",
    [
        pytest.param(lambda: Headline(1, UndeclaredAttachment()), id="undeclared"),
        pytest.param(lambda: Headline(1, [0] * (p.WEIGHT_MAX + 1)), id="expensive"),
        pytest.param(lambda: Done(None, None, "id"), id="internal"),
    ],
)
async def test_value_that_a_client_may_not_send_becomes_a_gap(tmp_path, make_message):
    """[TOPIC-3]: The same value arrives from a node with a member's certificate."""
    ca = authority(tmp_path)
    message = make_message()
    async with member(ca) as n1, n1.topic("news", Headline | Done).subscribe() as events:
        for role, expected in (("client", UNREADABLE), ("member", message)):
            async with outsider(ca, n1, role, role=role) as web:
                await meshed(n1, web)
                await web.topic("news", Headline | Done).publish(message)
                await publish(web, 2)
                is_expected = await next_message(events) == expected  # pytest would take minutes to show it
                assert is_expected, role
                assert await next_message(events) == Headline(2)


async def test_node_with_a_limited_certificate_cannot_get_a_topic(tmp_path):
    """[TOPIC-3]"""
    ca = authority(tmp_path)
    async with member(ca) as n1, outsider(ca, n1, "mail", only=("order",)) as limited:
        with pytest.raises(NotPermittedError, match="not limited"):
            news(limited)


@pytest.mark.parametrize(("only", "code"), [(("order",), "NOT_PERMITTED"), ((), "ACTOR_NOT_FOUND")])
async def test_light_client_cannot_take_part_with_a_limited_certificate_or_another(tmp_path, only, code):
    """[TOPIC-3]"""
    ca = authority(tmp_path)
    tls = ca.issue("peer", role="client", only=only).client_context()
    async with (
        member(ca) as n1,
        n1.topic("news", int).subscribe() as events,
        peer_of(n1, tls=tls, light=True) as peer,
    ):
        say(peer, ["open"], ["join", "news", "peer"], number(1))
        assert (await peer.ask("$topics", ["probe"]))["code"] == code
        assert await news(n1).present() == frozenset()
        await n1.topic("news", int).publish(2)
        assert await next_message(events) == 2
