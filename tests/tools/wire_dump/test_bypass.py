"""`live` warns about a node that does not advertise its relay, and its advice is safe to paste."""

import pytest

from conformance.wire.frame import Frame
from tests.conformance.valid_messages import built
from wire_dump.bypass import BypassDetector
from wire_dump.read.events import FrameEvent

TARGET = "127.0.0.1:8001"
RELAY = "127.0.0.1:9001"


def detector_for(target: str, *relays: str) -> BypassDetector:
    detector = BypassDetector()
    for relay in relays:
        detector.add_relay(target, listen=relay, bound=relay)
    return detector


def hello_from(source: str, advertised: str) -> FrameEvent:
    return FrameEvent(0.0, 1, source, "n2", built("PEER_LIST.hello", "n1", address=advertised), 0)


@pytest.mark.parametrize(
    ("relay", "target", "advertised"),
    [
        (RELAY, TARGET, RELAY),
        (RELAY, TARGET, "localhost:9001"),
        (RELAY, TARGET, "0.0.0.0:9001"),
        ("0.0.0.0:9001", TARGET, "10.0.0.1:9001"),
        ("[::]:9001", TARGET, "relay.example:9001"),
        ("[::1]:8001", TARGET, "[0:0:0:0:0:0:0:1]:8001"),
    ],
)
def test_a_node_that_advertises_its_relay_gets_no_warning(relay: str, target: str, advertised: str) -> None:
    assert detector_for(target, relay).check(hello_from(target, advertised)) is None


def test_a_node_may_advertise_any_of_its_relays_by_the_name_on_the_command_line() -> None:
    detector = detector_for(TARGET, RELAY)
    detector.add_relay(TARGET, listen="relay.example:8001", bound="10.0.0.1:8001")
    assert detector.check(hello_from(TARGET, "Relay.Example:8001")) is None


@pytest.mark.parametrize(
    ("relay", "target", "advertised", "advice"),
    [
        (RELAY, TARGET, TARGET, "--advertise 127.0.0.1:9001\n"),
        (RELAY, TARGET, "localhost:8001", "--advertise 127.0.0.1:9001\n"),
        (RELAY, TARGET, "127.0.0.2:9001", "--advertise 127.0.0.1:9001\n"),
        ("[::1]:9001", "[::1]:8001", "[::1]:8001", "--advertise '[::1]:9001'\n"),
        ("10.0.0.1:8001", "10.0.0.2:8001", "10.0.0.2:8001", "--advertise 10.0.0.1:8001\n"),
        ("10.0.0.1:8001", "10.0.0.2:8001", "n1.example:8001", "--advertise 10.0.0.1:8001\n"),
        ("0.0.0.0:8001", "10.0.0.2:8001", "0.0.0.0:8001", "an address of this machine and port 8001"),
        ("[::]:9001", TARGET, TARGET, "an address of this machine and port 9001"),
        (RELAY, TARGET, "0.0.0.0:8001", "an address that the node's peers can reach"),
        (RELAY, TARGET, "n1.example:8001", "an address that the node's peers can reach"),
        (RELAY, "10.0.0.2:8001", TARGET, "an address that the node's peers can reach"),
    ],
)
def test_a_warning_names_the_advertised_address_and_advises_one_that_peers_can_dial(
    relay: str, target: str, advertised: str, advice: str
) -> None:
    warning = detector_for(target, relay).check(hello_from(target, advertised))
    assert warning is not None
    assert f"{target} advertises '{advertised}'" in warning
    assert "port mapping" in warning
    assert advice in warning


def test_each_target_is_reported_once_even_if_an_earlier_hello_named_its_relay() -> None:
    other = "127.0.0.1:8002"
    detector = detector_for(TARGET, RELAY)
    detector.add_relay(other, listen="127.0.0.1:0", bound="127.0.0.1:9002")
    assert detector.check(hello_from(TARGET, RELAY)) is None
    for target in (TARGET, other):
        assert detector.check(hello_from(target, target)) is not None
        assert detector.check(hello_from(target, target)) is None


def test_only_a_valid_hello_from_a_target_is_checked() -> None:
    detector = detector_for(TARGET, RELAY)
    assert detector.check(hello_from("client", "127.0.0.1:1")) is None
    peers = built("PEER_LIST.peers", "n1")
    for frame in (peers, Frame(peers.type, b"n1", b"\xc1")):
        assert detector.check(FrameEvent(0.0, 1, TARGET, "n2", frame, 0)) is None
    assert detector.check(hello_from(TARGET, TARGET)) is not None


@pytest.mark.parametrize(
    "advertised",
    ["", "\x1b[2J:1", "x\nrun this:1", "x" * 5000 + ":1", "x:" + "9" * 5000],
    ids=["empty", "escape sequence", "line break", "long host", "long port"],
)
def test_an_invalid_address_is_not_repeated_in_a_warning(advertised: str) -> None:
    """HELLO-5: Such a hello is invalid, and `live` shows it as a malformed frame instead."""
    assert detector_for(TARGET, RELAY).check(hello_from(TARGET, advertised)) is None


@pytest.mark.parametrize("advertised", ["$(reboot):1", "';reboot;':1", "\u202ereboot:1"])
def test_an_advertised_address_is_escaped_and_kept_out_of_the_advice(advertised: str) -> None:
    warning = detector_for(TARGET, RELAY).check(hello_from(TARGET, advertised))
    assert warning is not None
    first, advice = warning.split("\n", 1)
    assert repr(advertised) in first
    assert "reboot" not in advice
