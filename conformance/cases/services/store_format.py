"""The case that checks that a node exits when an unsupported store format is activated (FORMAT-3)."""

from conformance.case import case
from conformance.cases.common.replicated_store import batch_entry
from conformance.cases.common.sessions import CAPS
from conformance.cases.common.steps import expect_exit, follow_n2
from conformance.harness.env import CaseEnv
from conformance.wire.batch import FORMAT_KEY


@case("K-30", "FORMAT-3", "FORMAT-1", capabilities=(*CAPS, "introspect"))
async def node_exits_on_unsupported_format(env: CaseEnv) -> None:
    """A node exits when a store format that it does not support becomes active.

    given: n1 follows n2, and has skipped a batch that would activate format 1000 but is based on the wrong
        revision
    when: n2 commits a batch that activates format 1000
    expect: exit status 74
    why: the node would misread the records that follow
    """
    activation = {FORMAT_KEY: (1000).to_bytes(8)}
    scripted, n2, _ = await follow_n2(
        env, [batch_entry(1, 2, activation), batch_entry(0, 3, activation)], commit=2
    )
    await scripted.applied(2)
    n2.request(n2.append(1, (3, 1), commit=3))
    expect_exit(await scripted.node.exited(env.timeout), 74, "after the activation of an unsupported format")
