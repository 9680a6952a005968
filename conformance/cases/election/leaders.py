"""Cases that check that elections and heartbeats do not depend on the wall clock (ELECT-4)."""

import mmap
import sys
from pathlib import Path
from typing import Final

from conformance.case import Harm, case
from conformance.cases.common.steps import next_heartbeats
from conformance.harness.env import CaseEnv
from conformance.harness.node.disk import has_mapped
from conformance.harness.node.node import Node
from conformance.harness.node.prerequisites import faketime, missing
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.outcome import Incomplete, Skip, Unsupported

FAKETIME: Final = ("faketime",)
"""The cases declare this under `fault_tools`, so that they start without it and can tell if they apply."""
GO_BUILD_INFO: Final = b"\xff Go buildinf:"
"""The marker that Go's linker puts into every executable, even a stripped one."""


async def _start_with_fake_clock(env: CaseEnv, *, eager: bool) -> tuple[ScriptedCluster, Path]:
    """Start the node under test with libfaketime, and return the cluster and the file that sets its wall clock.

    The file holds an offset in seconds, such as "+3600". The monotonic clock is not affected.

    Raises:
        Skip: libfaketime cannot control the node's clock, whether it is installed or not.
        Incomplete: libfaketime could, but this machine lacks it.
    """
    if reason := missing(frozenset(FAKETIME)):
        if sys.platform == "linux":
            _skip_if_clock_is_out_of_reach((await env.scripted()).node)
        raise Incomplete(reason)
    clock = env.folder / "clock"
    clock.write_text("+0\n", encoding="ascii")
    environment = {
        "LD_PRELOAD": faketime(),
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_NO_CACHE": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        # By default, libfaketime makes a JVM's timed waits, such as Object.wait, return at once.
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }
    scripted = await env.scripted(eager=eager, environment=environment)
    _skip_if_clock_is_out_of_reach(scripted.node)
    if not has_mapped(scripted.node, "faketime"):
        raise Unsupported("the node ignores LD_PRELOAD, so the suite cannot set its wall clock")
    return scripted, clock


def _skip_if_clock_is_out_of_reach(node: Node) -> None:
    """Raise `Skip` if a running node does not read the time through a shared C library."""
    consequence = "so libfaketime cannot set its wall clock"
    if not has_mapped(node, ".so"):
        raise Skip(f"the node is statically linked, {consequence}")
    with (
        Path(f"/proc/{node.process.pid}/exe").open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as executable,
    ):
        # A Go program may load libfaketime, but never calls it, so it would pass without being tested.
        if executable.find(GO_BUILD_INFO) >= 0:
            raise Skip(f"the node is written in Go, which gets the time from the kernel, {consequence}")


@case("E-26", "ELECT-4", harm=Harm.LIVENESS, fault_tools=FAKETIME)
async def wall_clock_has_no_effect(env: CaseEnv) -> None:
    """Wall clock jumps do not delay or trigger elections, or interrupt heartbeats.

    given: n1 has asked for pre-votes and has no answer. The suite controls its wall clock
    when: the clock is set an hour back. When n1 leads, it is set two hours forward, then two hours back
    expect: n1 asks again. As a leader it sends heartbeats in one term, and asks for no votes
    why: operators and NTP adjust clocks on running clusters
    """
    scripted, clock = await _start_with_fake_clock(env, eager=True)
    n2, _ = scripted.peers
    await scripted.meet(back=True)
    await n2.requests.receive("PRE_VOTE_REQUEST")
    await n2.raft.ping()
    clock.write_text("-3600\n", encoding="ascii")
    n2.requests.skip()
    n2.grant(await n2.requests.receive("PRE_VOTE_REQUEST"))
    await scripted.commit(await scripted.elect())
    for offset in ("+3600", "-3600"):
        clock.write_text(f"{offset}\n", encoding="ascii")
        for received in await next_heartbeats(scripted, n2, 8):
            received.expect(term=scripted.term)
    n2.requests.expect_none("PRE_VOTE_REQUEST")
    n2.requests.expect_none("VOTE_REQUEST")


@case("E-52", "ELECT-4", "PREVOTE-2", harm=Harm.LIVENESS, capabilities=("prevote",), fault_tools=FAKETIME)
async def wall_clock_does_not_expire_the_leader(env: CaseEnv) -> None:
    """A follower does not use the wall clock to measure how long its leader has been silent.

    given: n1 has just heard from its leader n2, and the suite controls its wall clock
    when: the clock is set a day forward, and n3 asks for a pre-vote
    expect: PRE_VOTE_RESPONSE, vote_granted false
    why: n3 would depose a healthy leader
    """
    scripted, clock = await _start_with_fake_clock(env, eager=False)
    n2, n3 = scripted.peers
    await scripted.follow(n2)
    clock.write_text("+86400\n", encoding="ascii")
    (await n3.ask(n3.request_vote(1, (1, 1), scripted.members, pre=True))).expect(vote_granted=False)
