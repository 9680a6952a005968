"""Application errors are reported to the caller while the other nodes keep running."""

import logging
from pathlib import Path
from typing import Any

import pytest

from casty import ApplicationError, ApplyError, DistributedActorSystem, MessageTooLargeError
from casty.raft_host.entries import COMMAND_OVERHEAD
from tests.cluster.harness import Recorder, append, cluster, durable, until, within
from tests.network.inside import node_of
from tests.raft_host.harness import raft_of

LIMIT = 64 << 10
HEADER = 3
"""The msgpack encoding overhead, in bytes."""


async def test_a_command_too_large_for_a_frame_is_not_appended() -> None:
    """LEADER-8: The largest command that fits reaches every member, and one a byte larger enters no log."""
    async with cluster(max_frame_size=LIMIT) as nodes:
        recorders = [Recorder(each) for each in nodes]
        largest = bytes(LIMIT - COMMAND_OVERHEAD - HEADER)
        leader = await append(nodes, largest)
        await until(lambda: all(recorder.commands == [largest] for recorder in recorders))
        before = [_last(each) for each in nodes]
        with pytest.raises(
            MessageTooLargeError, match=r"64,513 bytes; the limit is 64,512: raise max_frame_size"
        ):
            await leader.append_command(largest + b"x")
        assert [_last(each) for each in nodes] == before
        assert await within(leader.append_command("next"))
        await until(lambda: all(recorder.commands == [largest, "next"] for recorder in recorders))
        assert {_last(each) for each in nodes} == {(before[0][0] + 1, before[0][1])}


def _last(system: DistributedActorSystem) -> tuple[int, int]:
    now = raft_of(system).status()
    return now.last_log_index, now.last_log_term


class Account:
    """A state machine that rejects overdrafts."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self.balance = 0
        self.seen: list[Any] = []
        system.set_apply_callback(self.apply)

    def apply(self, amount: int) -> None:
        self.seen.append(amount)
        if self.balance + amount < 0:
            raise ApplicationError(f"{self.balance} is not enough for {amount}")
        self.balance += amount


def _errors_with(caplog: pytest.LogCaptureFixture, words: str) -> int:
    return sum(words in record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR)


@pytest.mark.extended
async def test_all_servers_continue_after_a_rejection(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """COMMIT-3, COMMIT-4: The caller gets the error.

    No server logs an error or skips an entry, even after a restart.
    """
    each = durable(tmp_path)
    async with cluster(each=each) as nodes:
        accounts = [Account(system) for system in nodes]
        leader = await append(nodes, 5)
        with pytest.raises(
            ApplyError, match=r"entry \d+ is committed, but the apply callback raised ApplicationError"
        ) as raised:
            await leader.append_command(-7)
        assert isinstance(raised.value.__cause__, ApplicationError)
        assert await leader.append_command(-2)
        assert leader.last_applied == leader.commit_index
        await until(lambda: all(account.seen == [5, -7, -2] for account in accounts))
        await until(lambda: len({system.last_applied for system in nodes}) == 1)
        assert [account.balance for account in accounts] == [3, 3, 3]
        assert _errors_with(caplog, "the apply callback") == 0
        assert [node_of(system).failure.error for system in nodes] == [None, None, None]
    caplog.clear()
    async with cluster(each=each) as nodes:
        accounts = [Account(system) for system in nodes]
        await append(nodes, 1)
        await until(lambda: all(account.seen == [5, -7, -2, 1] for account in accounts))
        assert [account.balance for account in accounts] == [4, 4, 4]
        assert _errors_with(caplog, "the apply callback") == 0
