"""The case for a returning peer, whose hello cancels the redial backoff (PEER-19)."""

import time
from collections import Counter
from typing import Final

from conformance.case import Harm, case
from conformance.harness.env import CaseEnv
from conformance.levels import Level
from conformance.outcome import ExpectationFailed

ATTEMPTS: Final = 7
"""The number of failed dial attempts after which a node's backoff reaches about 6.4 s (PEER-2)."""
EARLY_SECONDS: Final = 3.0
"""A redial within this time cannot be the backoff expiring, because jitter at most halves the 6.4 s."""


@case("D-83", "PEER-19", "PEER-2", level=Level.STRICT, harm=Harm.LIVENESS, seconds=60, takes=5)
async def hello_cancels_the_backoff(env: CaseEnv) -> None:
    """A node that is backing off from a peer redials immediately when that peer sends a hello.

    given: n2, which n1 knows from a peer list, has closed seven connections of one lane without a hello
    when: n2 dials n1 and sends a hello
    expect: n1 dials n2 within 15 pauses of 0.1 s, after each of which it answers a ping
    why: otherwise a node that returns waits up to 10 s for the connections of the others
    """
    n2 = env.peer("n2")
    n2.member = False  # n1 may dial a member at once in any case, for a lane that it has not tried yet
    n2.answers_hello = False
    scripted = await env.scripted()
    n3 = env.peer("n3")
    await scripted.meet(n3)
    n3.raft.send(n3.peers(("n2", await n2.listen())))  # the backoff for a seed would stay too short (PEER-23)
    client = await scripted.client()
    failed = Counter[str | None]()
    while max(failed.values(), default=0) < ATTEMPTS:
        await client.sleep(0.05)
        for connection in [each for each in n2.connections if each.hello is not None]:
            failed[connection.lane] += 1
            await n2.disconnect(connection)
    n2.answers_hello = True
    began = time.monotonic()
    for _ in range(3):  # n1 notices the failure
        await client.sleep(0.1)
    own = await n2.dial(scripted.node.address, "n1", "actor")
    for _ in range(15):  # use the node's own clock, so that a slow node gets more time
        await client.sleep(0.1)
        if n2.connections != [own]:
            waited = time.monotonic() - began
            env.require(
                waited < EARLY_SECONDS, f"n1 has dialed after {waited:.1f} s; its backoff may have expired"
            )
            return
    raise ExpectationFailed("n1 to dial n2 immediately after n2's hello", "no connection for 1.5 s")
