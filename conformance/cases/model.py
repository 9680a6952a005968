"""The group `model`: random plays against the model in `conformance.model`.

Every play makes the node a follower, a candidate and a leader. The cases differ in their weights, and run side
by side.
"""

from __future__ import annotations

from typing import Final

from conformance.case import case
from conformance.harness.env import CaseEnv
from conformance.model.plan import FLOODS
from conformance.model.search import Search

SECONDS: Final = 150.0
"""The time limit beside that of the search: the last wait, shrinking, and the last play."""

FOLLOWING: Final = {
    "append": 10, "replicate": 2.5, "snapshot": 3, "vote": 4, "pre_vote": 1.5, "rival": 1.5, "late": 2,
    "compact": 1.5, "usurp": 0.5, "contradict": 0.7, "stray_timeout_now": 0.6, "misdirected": 0.3,
    "higher_term": 0.4, "restart": 0.5, "crash": 0.15, "tear": 0.4, "reconnect": 0.1, "flurry": 2,
    "overthrow": 1, "challenge": 0.5, "reconfigure": 0.6, "supplant": 0.3,
}  # fmt: skip
CAMPAIGNING: Final = {
    "campaign": 2, "ballot": 5, "rival": 1, "vote": 0.7, "append": 1, "late": 0.5, "higher_term": 0.5,
    "pre_vote": 0.5, "stray_timeout_now": 0.3, "misdirected": 0.2, "restart": 0.3, "reconfigure": 1.5,
    "split_vote": 1,
}  # fmt: skip
LEADING: Final = {
    "answer": 6, "minority": 3, "quorum": 3, "void_answer": 1.5, "command": 3.5, "read": 3.5,
    "change": 1.5, "transfer": 0.25, "compact": 1, "heartbeat": 0.3, "reconnect": 0.3, "pre_vote": 0.3,
    "rival": 0.2, "usurp": 0.2, "late": 0.3, "higher_term": 0.3, "restart": 0.1, "backlog": 1.2,
    "straggle": 0.8, "recover": 0.4, "endure": 0.4,
}  # fmt: skip
TIMERS: Final = {"timeout": 6, "straw_poll": 5, "check_quorum": 1.5, "ballot": 1, "pre_vote": 2, "rival": 1}


@case("Z-01", "APPEND-3", "APPEND-5", "VOTE-3", "SNAP-2", "PERSIST-1", seconds=SECONDS, takes=60)
async def mostly_a_follower(env: CaseEnv) -> None:
    """In random plays, a node that mostly follows does what the model of the specification allows.

    given: a cluster of 1 to 7 voters. The suite plays all servers but n1
    when: leaders with forked logs send entries and snapshots, candidates ask, and n1 compacts and is killed
    expect: each answer, and the state after it, as conformance/model/server.py says
    why: most bugs show only after two or three ordinary events in a row
    """
    await Search(env).run(
        [(FOLLOWING, 30), (CAMPAIGNING, 2), (LEADING, 3)], cuts=("cut_append", "cut_vote"), batches=2, pace=30
    )


@case(
    "Z-02",
    "COMMIT-1",
    "COMMIT-2",
    "MEMBERS-3",
    "MEMBERS-7",
    "READ-2",
    "LEADER-5",
    "LEADER-13",
    seconds=SECONDS,
    takes=60,
)
async def mostly_a_leader(env: CaseEnv) -> None:
    """In random plays, a node that mostly leads does what the model of the specification allows.

    given: a cluster of 1 to 7 voters. The suite plays all servers but n1
    when: n1 is elected again and again. Some followers answer, clients write and read, and the members change
    expect: each request and each answer to a client as conformance/model/leader.py and clients.py say
    why: most bugs show only after two or three ordinary events in a row
    """
    leading = LEADING | dict.fromkeys(FLOODS, 0.15)
    await Search(env).run(
        [(FOLLOWING, 5), (CAMPAIGNING, 2), (leading, 16)], cuts=("cut_command",), batches=1, pace=20
    )


@case("Z-03", "VOTE-6", "PREVOTE-1", "ELECT-2", "LEADER-4", "LEADER-13", "MEMBERS-2", seconds=SECONDS, takes=60)
async def mostly_a_candidate(env: CaseEnv) -> None:
    """In random plays, a node with short timeouts does what the model of the specification allows.

    given: a cluster of 1 to 7 voters. The suite plays all servers but n1
    when: n1 times out, asks for pre-votes and votes, gets late and void answers, and loses its quorum
    expect: elections and leaderships begin and end as conformance/model/server.py says
    why: most bugs show only after two or three ordinary events in a row
    """
    await Search(env).run(
        [(FOLLOWING, 4), (CAMPAIGNING, 4), (TIMERS, 7), (LEADING, 2)], cuts=("cut_vote",), batches=1, pace=8
    )


@case("Z-04", "COMMIT-3", "REPLICA-3", "REQUEST-5", "SNAP-8", seconds=SECONDS, takes=60)
async def mostly_a_state_machine(env: CaseEnv) -> None:
    """In random plays, a node has the state that the model of the specification computes from its log.

    given: a cluster of 1 to 7 voters. The suite plays all servers but n1
    when: commands are committed, and batches if n1 has the capability replicas. The state goes
        through snapshots and restarts
    expect: results, digests and snapshots as conformance/model/machine.py says
    why: most bugs show only after two or three ordinary events in a row
    """
    following = FOLLOWING | {"replicate": 18, "append": 4, "compact": 4, "restart": 1.5}
    leading = LEADING | {"quorum": 10, "command": 9, "compact": 4}
    await Search(env).run([(following, 14), (leading, 9)], cuts=("cut_command",), batches=4, pace=20)
