"""When `append_command` and `create_snapshot` wait for the voters to confirm outcomes (COMMIT-11)."""

import asyncio

import pytest

from casty import Actor, CommitUncertainError, StorageError
from casty.raft_host.calls import outcome_check, read_barriers
from casty.testing import Version
from tests.raft_host.desks import Desks, DrawNumber, SlowDesk, outcome

pytestmark = pytest.mark.extended

MEMBERS = "n1", "n2", "n3"
LONG = "x" * 30

BOARD = """
from casty import ApplicationError

posts = []

def apply(text: str):
    if len(text) > {limit}:
        raise {error}("too long")
    posts.append(text)

def setup(system):
    system.set_apply_callback(apply)
    system.set_snapshot_callbacks(
        lambda: system.encode_state(posts), lambda data: posts.extend(system.decode_state(data))
    )
"""


@pytest.fixture
def release(tmp_path):
    """A function that writes a version of a message board, which raises `error` above a length."""

    def write(limit, error="ApplicationError"):
        folder = tmp_path / f"{error}{limit}"
        folder.mkdir(exist_ok=True)
        (folder / "noticeboard.py").write_text(BOARD.format(limit=limit, error=error), encoding="utf-8")
        return Version(folder, "noticeboard:setup")

    return write


@pytest.fixture
def comparisons(monkeypatch):
    """The requests for outcomes that the members have answered. They make none in the background."""
    requests = []

    def report_of(host, after, last):
        requests.append((after, last))
        return outcome_check.report_of(host, after, last)

    monkeypatch.setattr(read_barriers, "report_of", report_of)
    monkeypatch.setattr(outcome_check.OutcomeCheck, "_tick", lambda self: None)
    return requests


def post(cluster, member, text, **options):
    return outcome(cluster.run_on(member, lambda system: system.append_command(text, forward=True, **options)))


async def posts(system):
    from noticeboard import posts

    await system.read_barrier()
    return posts


@pytest.mark.parametrize("leader", ["n1", "n3"])
@pytest.mark.parametrize(
    ("limit", "answer", "kept"),
    [(20, (CommitUncertainError, "yes"), []), (500, True, [LONG])],
    ids=["overruled", "harmless"],
)
async def test_a_deploy_without_a_version_loses_no_acknowledged_command(
    cluster, release, leader, limit, answer, kept
):
    """[COMMIT-11] The last member with the old limit takes a long post, as a follower or as the leader."""
    node = await cluster.start(3, release(1000))
    assert await post(cluster, "n1", "hello") is True
    await Desks(cluster).snapshot(*MEMBERS)
    for name in ("n1", "n2"):
        await cluster.restart(name, release(limit))
    await node.transfer_leadership(leader)
    assert await post(cluster, "n3", LONG) == answer
    await cluster.restart("n3", release(limit))
    assert [await cluster.run_on(name, posts) for name in MEMBERS] == [["hello", *kept]] * 3


async def test_append_command_compares_outcomes_only_while_the_code_differs(cluster, release, comparisons):
    """[COMMIT-11] With equal code, the call has no second round trip."""

    async def count_comparisons():
        await asyncio.sleep(2)
        comparisons.clear()
        for name in MEMBERS * 3:
            assert await post(cluster, name, "hello") is True
        return len(comparisons)

    await cluster.start(3, release(1000))
    assert await count_comparisons() == 0
    await cluster.restart("n1", release(500))
    assert await count_comparisons() >= 9
    for name in ("n2", "n3"):
        await cluster.restart(name, release(500))
    assert await count_comparisons() == 0


async def test_one_fixed_member_resumes_a_halted_log(cluster, release):
    """[COMMIT-11] The halted members have other code, but overrule nobody."""
    await cluster.start(3, release(20, "KeyError"))
    assert await post(cluster, "n1", LONG) == (CommitUncertainError, "yes")
    await asyncio.sleep(2)
    await cluster.restart("n3", release(1000))
    assert await post(cluster, "n3", "hello", timeout=10) is True
    assert await cluster.run_on("n3", posts) == [LONG, "hello"]
    assert await post(cluster, "n1", "hello") == (StorageError, "no")


@pytest.mark.parametrize("call", [Desks.append, Desks.execute])
async def test_calls_are_prompt_while_a_minority_is_stalled_halted_or_down(cluster, call):
    desks = await Desks.start(cluster, SlowDesk)

    async def call_twice():
        for name in ("n1", "n2"):
            assert isinstance(await call(desks, name, "a", timeout=0.3), int)

    desks["n3"].seconds = 1
    await call_twice()
    desks["n3"].names = None  # its callback now raises
    await asyncio.sleep(3)
    assert await desks.unready() == ["n3"]
    await call_twice()
    await cluster.kill("n3")
    await call_twice()


async def test_an_actor_uses_the_log_in_on_stop_during_a_rolling_restart(cluster):
    desks = Desks(cluster)
    results = []

    class Farewell(Actor[str]):
        async def receive(self, msg, ctx):
            pass

        async def on_stop(self):
            system = self.context.system
            results.append(await outcome(system.append_command(DrawNumber("bye"), forward=True)))
            results.append(await outcome(system.execute(DrawNumber("bye"))))

    async def setup(system):
        desks.setup()(system)
        await system.spawn(Farewell)

    await cluster.start(3, setup)
    for name in MEMBERS:
        await cluster.restart(name)
    assert results == [True, 2, True, 4, True, 6]


async def test_a_snapshot_does_not_wait_forever_for_a_voter_with_a_full_disk(cluster):
    """[COMMIT-11] That voter is connected, but cannot store the entries whose outcomes it should confirm."""
    desks = await Desks.start(cluster)
    cluster.resize_disk("n2", 1_500_000)
    await asyncio.sleep(3)
    for _ in range(3):
        assert await desks.append("n1", "x" * 900_000) is True
    await cluster.kill("n3")
    async with asyncio.timeout(90):
        with pytest.raises(RuntimeError, match="a majority of the voters must confirm"):
            await cluster.run_on("n1", lambda system: system.create_snapshot())


async def test_a_snapshot_waits_for_a_slow_voter_that_makes_progress(cluster):
    """[COMMIT-11]"""
    desks = await Desks.start(cluster, SlowDesk, size=2)
    desks["n2"].seconds = 3
    for _ in range(20):
        await desks.append("n1", "a")
    assert await cluster.run_on("n1", lambda system: system.create_snapshot()) is True
    assert len(desks["n2"].names) == 20
