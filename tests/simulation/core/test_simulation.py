"""Tests that run the Raft simulator on fixed seeds. A failure prints the command that replays its seed."""

import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.simulation.core.plan import DATA_LOSS_FAULTS, FAULTS, MORE_FAULTS, READ_FAULTS, draw_plan
from tests.simulation.core.run import run_seed
from tests.simulation.core.stale_disks import STALE_DISK_ADMITTED
from tests.support import ROOT, SEEDS_FACTOR

SEEDS = range(61)
"""A range of seeds in which each kind of fault occurs in more than one run."""
SEEDS_PER_CHUNK = 10
CHUNKS = 5 * SEEDS_FACTOR if SEEDS_FACTOR > 1 else 1
"""The number of chunks of seeds to run after `SEEDS`. `CASTY_TEST_SEEDS=6`, as in CI, gives 300 seeds."""


def run_or_fail(chosen: range) -> Counter[str]:
    """Simulate the seeds and return their summed statistics, or fail the test at the first violation."""
    counts: Counter[str] = Counter()
    for seed in chosen:
        outcome = run_seed(seed)
        if outcome.failure is not None:
            pytest.fail(
                f"seed {seed}: {outcome.verdict}: {outcome.failure}\n"
                f"replay it with: tools/simulate.py core {seed}",
                pytrace=False,
            )
        counts += outcome.counts
        if outcome.below_floor:
            counts[f"too little activity: {outcome.verdict}"] += 1
    return counts


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.seeds
@pytest.mark.parametrize("chunk", range(CHUNKS))
def test_every_seed_keeps_every_rule(chunk: int) -> None:
    first = SEEDS.stop + chunk * SEEDS_PER_CHUNK
    counts = run_or_fail(range(first, first + SEEDS_PER_CHUNK))
    assert counts["commands committed"] > 30 * SEEDS_PER_CHUNK // 2
    assert counts["elections"] > SEEDS_PER_CHUNK
    assert counts["too little activity: live"] <= 2, "only single-server live runs may do too little"


@pytest.mark.slow
@pytest.mark.timeout(300)  # ten times the usual duration, to allow for a busy machine
def test_seeds_cover_every_kind_of_fault() -> None:
    """The simulator still produces every fault and event, so that it can find the bugs that depend on them."""
    counts = run_or_fail(SEEDS)
    missing = [kind for kind in (*FAULTS, *MORE_FAULTS, *READ_FAULTS) if not counts[f"fault: {kind}"]]
    assert not missing
    assert counts["snapshots restored"] > 0
    assert counts["damaged snapshots"] > 0
    assert counts["lost disks"] > 0
    assert counts["outcome lost"] > 0
    assert counts["barriers passed"] > 1000
    assert counts["reads"] > 500
    assert counts["leaders cut off"] > 0
    assert counts["entries came late"] > 0
    assert counts["requests on accepted connections"] > 0
    assert counts["clusters checked on slow links"] > 1
    assert counts["out-of-band heartbeats"] > 0
    assert counts["pre-vote rounds abandoned"] > 0


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_stale_copies_of_disks_are_detected() -> None:
    """[HELLO-11] [LEADER-10] Stale disks are detected by their advertised revision, or by their missing
    entries.
    """
    chosen = (436, 506)
    assert all(set(DATA_LOSS_FAULTS) & set(draw_plan(seed).faults) for seed in chosen)
    counts: Counter[str] = Counter()
    for seed in chosen:
        counts += run_or_fail(range(seed, seed + 1))
    assert counts["stale disks refused"] > 0
    assert counts["data losses detected"] > 0


def test_an_old_copy_that_came_in_has_its_own_verdict() -> None:
    """A run in which a stale disk was admitted gets a special verdict instead of failing."""
    assert run_seed(378).verdict == STALE_DISK_ADMITTED


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 6, 23])
def test_same_seed_gives_the_same_history(seed: int) -> None:
    """A seed gives the same trace twice in this process, and in a process with a different hash seed."""
    here = run_seed(seed, traced=True).trace
    assert len(here) > 100, "an empty transcript would be part of any output"
    assert run_seed(seed, traced=True).trace == here
    command = [sys.executable, str(ROOT / "tools" / "simulate.py"), "core", str(seed)]
    hashes = os.environ | {"PYTHONHASHSEED": "1"}
    printed = subprocess.run(command, env=hashes, capture_output=True, text=True, check=True).stdout
    assert "\n".join(here) in printed


@pytest.mark.extended
def test_a_removed_server_learns_that_all_it_was_sent_is_committed() -> None:
    """[MEMBERS-5] [MEMBERS-6] A removed server learns that the entries it received in probes are committed.

    Otherwise, it would campaign forever.
    """
    run_or_fail(range(2549, 2550))


@pytest.mark.extended
def test_a_leader_may_hand_over_to_a_server_whose_disk_has_just_become_an_old_copy() -> None:
    """[TRANSFER-1] The transfer is valid, because the target acknowledged the whole log before it lost data."""
    run_or_fail(range(107447, 107448))


@pytest.mark.extended
def test_a_fresh_server_is_added_after_another_cluster_began_to_add_it() -> None:
    """[MEMBERS-14] A fresh server can join a second cluster after the first is gone, though both were in term
    1.
    """
    run_or_fail(range(110063, 110064))


@pytest.mark.extended
@pytest.mark.parametrize("seed", [212734, 294884])
def test_a_server_with_an_old_configuration_prefers_a_member_to_its_empty_twin(seed: int) -> None:
    """[HELLO-12] A server picks the real member without an operator, even if its configuration
    lists neither.
    """
    assert not run_or_fail(range(seed, seed + 1))["duplicates stopped by the operator"]


@pytest.mark.parametrize("seed", [272179, 366835])
def test_two_clusters_that_add_each_others_leader_keep_their_logs_apart(seed: int) -> None:
    """[MEMBERS-15] Two clusters stay separate even if they connected before HELLO-4 had cluster ids
    to compare.
    """
    assert run_or_fail(range(seed, seed + 1))["connections with other clusters"]
