"""`run_with_faults` checks the calls of `execute`, and their results."""

import itertools
from contextlib import suppress

import pytest

from casty import ApplicationError, IdempotencyKeyReusedError, NotExecutedError, ResultLostError
from casty.raft_host.apply.sessions import Sessions
from casty.raft_host.command_results import Status
from casty.raft_host.proposals import Proposals
from casty.serialization.packing import pack
from casty.testing import run_with_faults
from casty.types import LogPosition
from tests.support import seeds


def summing(system, extra=lambda: 0):
    amounts = []

    def apply(amount: int):
        if amount < 0:
            raise ApplicationError("no debts", extra())
        amounts.append(amount)
        return {"total": sum(amounts) + extra(), "kinds": {str(each) for each in amounts}}

    def restore(data):
        amounts[:] = system.decode_state(data)

    system.set_apply_callback(apply, clients=True, idempotency_seconds=2)
    system.set_snapshot_callbacks(lambda: system.encode_state(amounts), restore)


async def pay(system, random):
    with suppress(ApplicationError, IdempotencyKeyReusedError):
        await system.execute(random.choice((1, 1, 2, -1)), idempotency_key=random.choice((None, None, *"abc")))


async def pay_hastily(system, random):
    await system.execute(1, timeout=0.004)


@pytest.mark.extended
@seeds(4)
@pytest.mark.slow_except("1")
def test_a_correct_callback_passes(seed):
    run_with_faults(summing, pay, seeds=[seed], seconds=5, on_members=bool(seed % 2))


@pytest.mark.slow
def test_a_callback_that_skips_replays_passes():
    indexes = {}

    def setup(system):
        def apply(amount: int, at: LogPosition):
            if at.index <= indexes.get(system.node_id, 0):
                return None
            indexes[system.node_id] = at.index
            return at.index

        system.set_apply_callback(apply, clients=True)

    async def operation(system, random):
        with suppress(ResultLostError):
            await system.execute(1)

    run_with_faults(setup, operation, seeds=[2], seconds=5)


@pytest.mark.extended
@pytest.mark.parametrize("amount", [1, -1], ids=["result", "rejection"])
def test_a_result_that_differs_among_members_is_detected(amount):
    counter = itertools.count()

    async def operation(system, random):
        with suppress(ApplicationError):
            await system.execute(amount)

    with pytest.raises(AssertionError, match=r"all members give the same result: call 0 .* on n\d, but"):
        run_with_faults(lambda system: summing(system, counter.__next__), operation, seeds=[0], seconds=1)


@pytest.mark.extended
def test_copies_of_a_command_are_a_violation_only_if_they_run(monkeypatch):
    propose, process = Proposals.propose, Sessions.process

    def propose_twice(proposals, data, done, *others):
        propose(proposals, data, done, *others)
        propose(proposals, data, lambda error: None, *others)

    def run_every_copy(sessions, header, command):
        return process(sessions, header, command) or bool(header.sequence and not header.key)

    monkeypatch.setattr(Proposals, "propose", propose_twice)
    run_with_faults(summing, pay, seeds=[0], seconds=1)
    monkeypatch.setattr(Sessions, "process", run_every_copy)
    with pytest.raises(AssertionError, match="a call takes effect once"):
        run_with_faults(summing, pay, seeds=[0], seconds=1)


async def return_at_once(*arguments):
    pass


BUGS = [
    ("apply.sessions.Sessions._add_key", lambda *_: None, pay, "an idempotency key runs once"),
    ("apply.sessions.Sessions.result", lambda *_: (Status.OK, pack(0)), pay, "gets the callback's result"),
    (
        "calls.command_client.CommitUncertainError",
        NotExecutedError,
        pay_hastily,
        "a refused call has no effect",
    ),
    ("calls.member_commands.MemberCommands._catch_up", return_at_once, pay, "a read is not stale"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("place", "bug", "operation", "guarantee"), BUGS, ids=[bug[3] for bug in BUGS])
def test_an_injected_bug_in_execute_is_detected(monkeypatch, place, bug, operation, guarantee):
    monkeypatch.setattr(f"casty.raft_host.{place}", bug)
    with pytest.raises(AssertionError, match=guarantee):
        run_with_faults(summing, operation, seeds=range(40), seconds=5, on_members=True)
