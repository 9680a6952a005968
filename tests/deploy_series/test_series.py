"""An ordinary deploy is safe: no call has an unknown outcome, no member halts, and no healthy node warns."""

from random import Random

import pytest

from casty.testing import Cluster, run
from tests.deploy_series import checks, releases
from tests.deploy_series.rollout import Rollout, State
from tests.deploy_series.traffic import Traffic
from tests.support import seeds


async def deploy_every_release(rollout: Rollout) -> None:
    traffic = rollout.traffic
    await rollout.start(releases.FIRST)

    # A rollback is possible until the new field has a value, which needs all of its readers to be upgraded.
    await rollout.deploy(releases.ADDED)
    await rollout.deploy(releases.FIRST, is_rollback=True)
    await rollout.deploy(releases.ADDED)
    traffic.optional_fields.add("note")

    await rollout.deploy(releases.RENAMED)

    # A field that stays at its default can be removed without a pause. The stored values still have others.
    traffic.optional_fields.remove("coupon")
    await rollout.let_all_call()
    await rollout.deploy(releases.REMOVED)

    await rollout.deploy(releases.MOVED)

    # Old callers keep breaking the new rule, and may be refused. A publisher would not learn of a refusal.
    traffic.large_orders.remove("publish")
    await rollout.let_all_call()
    await rollout.deploy(releases.VALIDATED)
    traffic.large_orders.clear()

    await rollout.deploy(releases.WITH_FEE)
    await rollout.deploy(releases.LAST)


async def add_empty_members(rollout: Rollout) -> list[str]:
    """Let a new member replay the whole log, and a wiped one fetch a snapshot. Return their names."""
    running = rollout.traffic.running
    assert running[rollout.with_whole_log].service.ledger.restored_count == 0
    await rollout.make_leader(rollout.with_whole_log)
    new = await rollout.add_member()
    assert running[new].service.ledger.restored_count == 0

    wiped = rollout.with_old_snapshot
    old_count = running[wiped].service.ledger.restored_count
    recent_count = running[rollout.with_new_snapshot].service.ledger.restored_count
    assert 0 < old_count < recent_count
    await rollout.make_leader(rollout.with_new_snapshot)
    await rollout.replace_disk(wiped)
    assert running[wiped].service.ledger.restored_count == recent_count
    return [new, wiped]


@pytest.mark.extended
@seeds(1)
def test_a_service_goes_through_a_series_of_deploys(seed, tmp_path, caplog):
    traffic = Traffic(Cluster(), Random(seed))
    rollout = Rollout(traffic, tmp_path)

    async def main() -> dict[str, State]:
        await deploy_every_release(rollout)
        assert caplog.messages == []
        empty_members = await add_empty_members(rollout)
        states = await rollout.finish()
        # A member without data is not ready until the operator admits it, and says so.
        for node, message in zip(empty_members, caplog.messages, strict=True):
            assert message.startswith(node) and f"run `casty members add {node}`" in message
        return states

    caplog.set_level("WARNING")
    state, *others = run(main, seed=seed).values()

    assert others == [state] * 3
    checks.check_errors(traffic)
    checks.check_log(traffic, state, rollout.deploys)
    checks.check_actor(traffic, state)
    checks.check_topic(traffic)
    for deploy in rollout.deploys:
        checks.check_versions_have_met(traffic, deploy)
    checks.check_traffic_was_varied(traffic)
