"""Invalid durations, counts and flags are rejected before they have any effect."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest

from casty import Actor, ActorSystem, Context, DistributedActorSystem
from casty.base.arguments import SECONDS_MAX, checked_count, checked_flag, checked_seconds, checked_timeout
from casty.testing import Probe
from conformance import cli

INVALID_DURATIONS: dict[str, Any] = {
    "NaN": math.nan,
    "negative": -0.001,
    "minus infinity": -math.inf,
    "infinite": math.inf,
    "huge": 1e300,
    "a huge int": 10**400,
    "text": "5",
    "True": True,
    "False": False,
    "a timedelta": timedelta(seconds=5),
    "a decimal": Decimal(5),
    "a list": [5],
    "complex": 5j,
    "what cannot be shown": [10**5000],
    "bytes": b"5",
}


def expected_error(wrong: object) -> type[Exception]:
    """Return the expected error: `ValueError` for a number out of range, and `TypeError` for anything else."""
    is_number = isinstance(wrong, (int, float)) and not isinstance(wrong, bool)
    return ValueError if is_number else TypeError


# ---------------------------------------------------------------------------------------------- the validators


@pytest.mark.parametrize("wrong", INVALID_DURATIONS.values(), ids=INVALID_DURATIONS)
def test_an_invalid_time_is_refused_with_its_value(wrong: Any) -> None:
    """[ACTOR-37] The error names the argument and shows a shortened form of the value."""
    with pytest.raises(expected_error(wrong), match=r"^delay must be .*, not ") as raised:
        checked_seconds("delay", wrong)
    assert len(str(raised.value)) < 200
    with pytest.raises(expected_error(wrong), match="pass None to wait indefinitely"):
        checked_timeout(wrong)


@pytest.mark.parametrize("right", [0, 0.0, -0.0, 1, 5e-324, 2.5, SECONDS_MAX, int(SECONDS_MAX)])
def test_a_valid_time_is_accepted(right: float) -> None:
    """[ACTOR-37] Both ints and floats are accepted."""
    assert checked_seconds("delay", right) == right
    assert type(checked_timeout(right)) is float
    assert checked_timeout(None) is None


@pytest.mark.parametrize("wrong", [0, -1, 10, True, False, 2.0, math.nan, "5", None, 10**400])
def test_an_invalid_count_is_refused(wrong: Any) -> None:
    """[ACTOR-37]."""
    is_number = isinstance(wrong, int) and not isinstance(wrong, bool)
    with pytest.raises(ValueError if is_number else TypeError, match=r"^size must be "):
        checked_count("size", wrong, least=1, most=9)
    assert [checked_count("size", size, least=1, most=9) for size in (1, 9)] == [1, 9]


@pytest.mark.parametrize("wrong", [0, 1, "no", None, []])
def test_an_invalid_flag_is_refused(wrong: Any) -> None:
    """[ACTOR-37] Only bools are accepted, since a string such as "no" would count as true."""
    with pytest.raises(TypeError, match=r"^member must be True or False, not "):
        checked_flag("member", wrong)
    assert checked_flag("member", True) is True


# ------------------------------------------------------------------------------------- calls with a duration


class Counting(Actor[Any]):
    """An actor that replies with the number of messages it has received."""

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        self.count += 1
        ctx.reply(self.count)


type TimedCall = Callable[[DistributedActorSystem, Any], Awaitable[Any]]

TIMEOUTS: dict[str, TimedCall] = {
    "ask here": lambda system, time: system.ref("here", node="n1").ask("x", timeout=time),
    "ask elsewhere": lambda system, time: system.ref("there", node="n2").ask("x", timeout=time),
    "lookup": lambda system, time: system.lookup("here", timeout=time),
    "lookup of an unknown name": lambda system, time: system.lookup("nobody", timeout=time),
    "stop": lambda system, time: system.stop(system.ref("here", node="n1"), timeout=time),
    "append_command": lambda system, time: system.append_command("x", timeout=time),
    "wait_ready": lambda system, time: system.wait_ready(time),
    "Probe.next": lambda system, time: Probe[Any]().next(time),
    "Probe.expect": lambda system, time: Probe[Any]().expect("x", time),
}


@pytest.mark.parametrize("wrong", INVALID_DURATIONS.values(), ids=INVALID_DURATIONS)
async def test_a_call_with_an_invalid_timeout_does_nothing(wrong: Any) -> None:
    """[ACTOR-37] Nothing is sent, appended or stopped, although the node is ready to do so."""
    async with DistributedActorSystem("127.0.0.1", 0, (), 1, node_id="n1") as system:
        here = await system.spawn(Counting, name="here")
        await system.wait_ready(20)
        index = system.commit_index
        for call in TIMEOUTS.values():
            with pytest.raises(expected_error(wrong), match="timeout must be "):
                await call(system, wrong)
        assert await here.ask("x") == 1
        assert system.commit_index == index


async def test_timeout_of_none_is_unlimited_everywhere() -> None:
    """[ACTOR-37]."""
    async with (
        asyncio.timeout(20),
        DistributedActorSystem("127.0.0.1", 0, (), 1, shutdown_timeout=None, node_id="n1") as system,
    ):
        await system.wait_ready(None)
        here = await system.spawn(Counting, name="here")
        assert await here.ask("x", timeout=None) == 1
        assert await system.append_command("x", timeout=None) is True
        looking = asyncio.create_task(system.lookup("late", timeout=None))
        await asyncio.sleep(0)
        probe = Probe[Any]()
        late = await system.spawn(lambda: probe, name="late")
        assert await looking == late
        await late.send("x")
        await probe.expect("x", None)
        await system.stop(here, timeout=None)


@pytest.mark.parametrize("wrong", INVALID_DURATIONS.values(), ids=INVALID_DURATIONS)
async def test_invalid_actor_durations_are_rejected(system: ActorSystem, wrong: Any) -> None:
    """[ACTOR-37] [ACTOR-23] [ACTOR-28] Invalid timer delays, stop timeouts and ask timeouts are all
    rejected.
    """

    class Odd(Counting):
        stop_timeout = wrong

    probe = Probe[str]()
    ref = await system.spawn(lambda: probe)
    with pytest.raises(expected_error(wrong), match="delay must be"):
        probe.context.send_after(wrong, "never")
    with pytest.raises(expected_error(wrong), match=r"Odd\.stop_timeout must be"):
        await system.spawn(Odd, name="odd")
    with pytest.raises(expected_error(wrong)):
        await ref.ask("x", timeout=wrong)
    assert probe.unread == 0


async def test_an_actor_may_take_its_time_to_stop() -> None:
    """[ACTOR-23] A `stop_timeout` of None means no timeout."""

    class Patient(Counting):
        stop_timeout = None

        async def on_stop(self) -> None:
            await asyncio.sleep(0)
            stopped.append(self.count)

    stopped: list[int] = []
    async with ActorSystem() as system:
        await (await system.spawn(Patient)).ask("x")
    assert stopped == [1]


# ---------------------------------------------------------------------------------------------- constructors


TIMES = ("heartbeat_interval", "election_timeout", "shutdown_timeout")


@pytest.mark.parametrize("option", TIMES)
@pytest.mark.parametrize("wrong", INVALID_DURATIONS.values(), ids=INVALID_DURATIONS)
def test_invalid_node_durations_are_rejected(option: str, wrong: Any) -> None:
    """[ACTOR-37]."""
    with pytest.raises(expected_error(wrong), match=f"^{option} must be "):
        DistributedActorSystem("127.0.0.1", 0, **{option: wrong})


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"heartbeat_interval": 0}, "heartbeat_interval must be 0.001 to 3600 seconds, not 0"),
        ({"election_timeout": 3601}, "election_timeout must be 0.001 to 3600 seconds, not 3601"),
        ({"heartbeat_interval": None}, "heartbeat_interval must be a number of seconds, not None"),
        ({"expected_cluster_size": True}, "expected_cluster_size must be a whole number, not True"),
        ({"expected_cluster_size": 3.0}, r"expected_cluster_size must be a whole number, not 3\.0"),
        ({"expected_cluster_size": "3"}, "expected_cluster_size must be a whole number, not '3'"),
        ({"mailbox_size": 2.5}, r"mailbox_size must be a whole number, not 2\.5"),
        ({"mailbox_size": True}, "mailbox_size must be a whole number, not True"),
        ({"mailbox_size": 0}, "mailbox_size must be at least 1, not 0"),
        ({"snapshot_every": 0.5}, r"snapshot_every must be a whole number, not 0\.5"),
        ({"snapshot_every": True}, "snapshot_every must be a whole number, not True"),
        ({"max_frame_size": 1e6}, "max_frame_size must be a whole number, not 1000000"),
        ({"max_frame_size": None}, "max_frame_size must be a whole number, not None"),
        ({"port": True}, "port must be a whole number, not True"),
        ({"port": "80"}, "port must be a whole number, not '80'"),
        ({"port": 10**400}, r"port must be 0 to 65535, not a number of 1,\d+ bits"),
        ({"host": None}, "host must be a str, not None"),
        ({"node_id": 5}, "node_id must be a str, not 5"),
        ({"seeds": [8001]}, "each of seeds must be a str, not 8001"),
        ({"seeds": "h:1"}, "seeds must be a collection of addresses, not 'h:1'"),
        ({"skip_entries": 5}, "skip_entries must be a collection of names, not 5"),
        ({"trusted_modules": True}, "trusted_modules must be a collection of names, not True"),
        ({"trusted_modules": [1]}, "each of trusted_modules must be a str, not 1"),
        ({"trusted_modules": b"ab"}, "trusted_modules must be a collection of names, not b'ab'"),
        ({"tls": True}, r"tls must be a casty\.TLS, not True"),
        ({"persistence_dir": 5}, "persistence_dir must be a path, not 5"),
        ({"seeds": 8001}, "seeds must be a collection of addresses, not 8001"),
        ({"advertise": ("h", 1)}, r"advertise must be a str, not \('h', 1\)"),
        ({"cluster": None}, "cluster must be a str, not None"),
        ({"member": "no"}, "member must be True or False, not 'no'"),
        ({"on_dead_letter": "print"}, "on_dead_letter must be a function or another callable, not 'print'"),
    ],
)
def test_invalid_node_sizes_counts_and_flags_are_rejected(options: dict[str, Any], words: str) -> None:
    """[ACTOR-37]."""
    with pytest.raises((TypeError, ValueError), match=words):
        DistributedActorSystem(**{"host": "127.0.0.1", "port": 0, **options})


async def test_an_invalid_actor_name_is_refused() -> None:
    """[ACTOR-37] [ACTOR-31] A name of the wrong type raises `TypeError` instead of simply not being found."""
    wrong: Any = 5
    for system in (ActorSystem(), DistributedActorSystem("127.0.0.1", 0, node_id="n1")):
        with pytest.raises(TypeError, match="an actor's name must be a str, not 5"):
            await system.lookup(wrong)
        with pytest.raises(TypeError, match="lookup takes a name and an Actor class, not 5"):
            await system.lookup("a", wrong)
        with pytest.raises(TypeError, match=r"stop\(\) expects an ActorRef, not 5"):
            await system.stop(wrong)
        with pytest.raises(TypeError, match="an actor's name must be a str, not 5"):
            await system.spawn(Counting, name=wrong)
        await system.shutdown()
    for node_id, name, kind in ((wrong, "a", TypeError), ("n1", wrong, TypeError), ("", "a", ValueError)):
        with pytest.raises(kind, match=r"must be a str, not 5|a node id must be"):
            DistributedActorSystem("127.0.0.1", 0).ref(name, node=node_id)
    with pytest.raises(ValueError, match="the actor name '' has 0 bytes"):
        DistributedActorSystem("127.0.0.1", 0).ref("", node="n1")


# --------------------------------------------------------------------------------------------- command lines


@pytest.mark.parametrize("text", ["nan", "inf", "-1", "0", "1e300", "x", "", "0x10"])
@pytest.mark.platforms("linux", "darwin", reason="the suite does not run on Windows")
def test_the_suite_rejects_an_invalid_scale(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The conformance suite rejects an invalid `--scale`, the factor for all of its timeouts."""
    with pytest.raises(SystemExit) as ended:
        cli.main(["run", f"--scale={text}", "--", "true"])
    assert ended.value.code == cli.USAGE
    assert "is not a number above 0 and at most 100" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["0", "-1", "1.5", "9" * 30, "٣", "nan", ""])
@pytest.mark.platforms("linux", "darwin", reason="the suite does not run on Windows")
def test_the_suite_rejects_invalid_counts(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The conformance suite rejects invalid values of `--workers` and `--repeat`."""
    for option in ("--workers", "--repeat"):
        with pytest.raises(SystemExit):
            cli.main(["run", f"{option}={text}", "--", "true"])
        assert "is not a whole number from 1 to" in capsys.readouterr().err
