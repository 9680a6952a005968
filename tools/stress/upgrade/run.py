"""Upgrade a cluster from a git revision to the checkout, roll it back, and upgrade it for good.

The compatibility policy must cover the revision: it has the checkout's major version, and the same minor
version or an adjacent one. The cluster starts on the revision, unless the checkout has the lower version. The
checkout includes uncommitted changes.

Clients and job workers of both versions run throughout. Each transfer has an idempotency key and is a
transaction between two actors that writes to a table, sends a message, starts a timer and enqueues a job.
Each version leads a mixed cluster, opens the other's data directories and installs the other's snapshot.
One leader is killed with SIGKILL. All nodes also send to each other's ordinary actors throughout.
The clients keep workflows running across all restarts.
In each phase and before each restart, the members call `append_command(forward=True)`.

The members have two indexes and an archive, and a non-member node hosts distributed actors too. That host runs
each version beside members of the other. At the end, both versions verify and restore the archive, and the
members begin to use `execute`. Then an embedded node is upgraded and rolled back, and the new version restores
a backup of the old one.

The cluster uses mutual TLS. The old version issues the certificates, the new one renews some, and each revokes
one.

The test fails if, in any phase,

- a client or worker makes no progress, or a call fails with an error that a restart does not explain;
- a member or client sees balances that do not match the transfers;
- a transfer, message, timer or job result is lost or duplicated, or a timer fires early;
- a workflow ends with the wrong result, or takes a step twice;
- an ordinary actor receives nothing from another node, or handles a message twice;
- once all nodes run the new version, a message to an ordinary actor is lost without a dead letter;
- a transfer that either client resends with its idempotency key gets a different reply;
- a leader does not commit forwarded commands;
- a member loses or repeats a forwarded command, applies a refused one, or does not replay one after a restart;
- a member does not restore the expected snapshot, become ready, take over as leader or shut down cleanly;
- an index differs from its actors, or the unique index accepts a duplicate, is dropped or is rebuilt;
- two processes reach different instances of a distributed actor;
- a leader does not extend the archive's current chain, or the restored data differs from the cluster's;
- a member accepts a revoked certificate, or lets a limited one do more or less than it lists;
- a process imports any module of Casty from the wrong tree.

A run takes five to ten minutes.
"""

import argparse
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, NamedTuple

from stress.nodes import Nodes
from stress.upgrade import revisions
from stress.upgrade.cluster import MEMBERS, Cluster
from stress.upgrade.embedded import Embedded
from stress.upgrade.processes import TOOLS

CHECKOUT: Final = TOOLS.parent


class Phase(NamedTuple):
    """An action, and the member that must lead during the checks that follow it."""

    title: str
    leader: str
    action: Callable[[Cluster], Awaitable[None]]


PHASES: Final = (
    Phase("start the old version", "n2", Cluster.form),
    Phase("upgrade n1", "n1", lambda cluster: cluster.switch("n1", "new")),
    Phase("send n1 a snapshot of the old version", "n2", lambda cluster: cluster.send_snapshot("n2", "n1")),
    Phase("upgrade the leader n2", "n3", lambda cluster: cluster.switch("n2", "new")),
    Phase("send n3 a snapshot of the new version", "n1", lambda cluster: cluster.send_snapshot("n1", "n3")),
    Phase("upgrade n3", "n3", lambda cluster: cluster.switch("n3", "new")),
    Phase("upgrade the host", "n3", lambda cluster: cluster.switch_host("new")),
    Phase(
        "kill -9 the leader n3 and roll it back", "n3", lambda cluster: cluster.switch("n3", "old", kill=True)
    ),
    Phase("roll back n2", "n1", lambda cluster: cluster.switch("n2", "old")),
    Phase("roll back the leader n1", "n1", lambda cluster: cluster.switch("n1", "old")),
    Phase("roll back the host", "n1", lambda cluster: cluster.switch_host("old")),
    Phase("upgrade the leader n1 again", "n2", lambda cluster: cluster.switch("n1", "new")),
    Phase("upgrade the leader n2 again", "n3", lambda cluster: cluster.switch("n2", "new")),
    Phase("upgrade n3 again", "n1", lambda cluster: cluster.switch("n3", "new")),
    Phase("upgrade the host again", "n1", lambda cluster: cluster.switch_host("new")),
    Phase("restart every node on the new version", "n2", Cluster.restart_all),
)


async def run(folder: Path, old: Path, new: Path) -> None:
    """Upgrade from the `casty` package in `old` to the one in `new`: first a cluster, then an embedded node.

    The nodes keep their files in `folder`.
    """
    trees = {"old": old, "new": new}
    async with Nodes("upgrade", folder) as nodes:
        cluster = Cluster(nodes, trees)
        for number, phase in enumerate(PHASES, 1):
            print(f"phase {number} of {len(PHASES)}: {phase.title}", flush=True)
            began = time.monotonic()
            before = cluster.ledger.completed.copy()
            await phase.action(cluster)
            await cluster.check(phase.leader)
            done = cluster.ledger.completed - before
            members = ", ".join(f"{name} {cluster.versions[name]}" for name in MEMBERS)
            print(
                f"    {members}; {phase.leader} leads; "
                f"transfers {done['old-client.transfers']} old + {done['new-client.transfers']} new; "
                f"jobs {done['old-client.charges']} old + {done['new-client.charges']} new; "
                f"workflows {done['old-client.parcels']} old + {done['new-client.parcels']} new; "
                f"{time.monotonic() - began:.1f} s",
                flush=True,
            )
        await cluster.finish()
        print(f"{len(cluster.ledger.transfers):,} transfers were audited on every member and client")
        print(cluster.audit_messages())
        print(cluster.audit_forwarding())
        for version in trees:
            print(f"restore the archive with the {version} version", flush=True)
            await cluster.restore_archive(version)
        print("execute commands on the upgraded members, and kill them in turn", flush=True)
        await cluster.adopt_execute()
        print("embedded node: open the old version's directory and its backup", flush=True)
        await Embedded(nodes, trees).run()


def _revision(name: str) -> revisions.Revision:
    try:
        if name:
            return revisions.resolve(CHECKOUT, name)
        return revisions.newest_release(CHECKOUT)
    except revisions.RevisionError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "revision",
        nargs="?",
        default="",
        type=_revision,
        metavar="REVISION",
        help="a git revision (default: the commit that set the version of the newest covered release)",
    )


async def stress(options: argparse.Namespace, folder: Path) -> None:
    """Run the workload. Raise CheckError on failure."""
    revision: revisions.Revision = options.revision
    exported = folder / "revision"
    revisions.export(CHECKOUT, revision, exported)
    names = {exported: f"commit {revision.commit[:8]}", CHECKOUT: "the checkout"}
    # A cluster that the later version founded could use formats that the earlier one need not support.
    old, new = sorted(names, key=revisions.version_in)
    print(f"old: Casty {revisions.version_in(old)}, {names[old]}")
    print(f"new: Casty {revisions.version_in(new)}, {names[new]}")
    changed = revisions.changed_modules(old, new)
    if changed:
        print(f"library modules that differ: {len(changed)}")
    else:
        print("the library is identical in both trees, so this run tests restarts but not compatibility")
    await run(folder, old, new)
