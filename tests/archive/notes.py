"""A small application with continuous backup, and helpers that inspect its archive."""

import casty
from casty.archive import chains
from casty.archive.archiver import ArchiveStatus
from casty.archive.bucket import Bucket
from casty.cluster.system import parts_of
from casty.testing import Cluster

URL = "s3://backups/shop"


class Notes(casty.ReplicatedActor[str]):
    def __init__(self) -> None:
        self.notes: list[str] = []

    async def receive(self, msg: str, ctx: casty.ReplicatedContext[str]) -> None:
        self.notes.append(msg)
        ctx.reply(len(self.notes))


def setup_notes(system: casty.DistributedActorSystem) -> None:
    system.replicate("notes", Notes)


def complete_chains(bucket: Bucket) -> list[chains.Chain]:
    return [chain for chain in chains.chains_in(bucket) if chains.BACKUP in bucket.names(chain.name)]


def contents(bucket: Bucket, chain: chains.Chain | None = None) -> bytes:
    """Return the verified bytes of one archived backup and the log after it (a chain).

    The default is the newest chain whose backup was uploaded completely.
    """
    name = (chain or complete_chains(bucket)[-1]).name
    snapshot, data = chains.read_backup(bucket, name)
    segments = chains.read_log(bucket, name, snapshot.last_included_index)
    return b"".join([*data, *(entry.data for segment in segments for entry in segment)])


def status_of(system: casty.DistributedActorSystem) -> ArchiveStatus:
    archiver = parts_of(system).archiver
    assert archiver is not None
    return archiver.status()


async def leader_status(cluster: Cluster) -> ArchiveStatus:
    async def status(system: casty.DistributedActorSystem) -> ArchiveStatus:
        return status_of(system)

    return await cluster.run_on(await cluster.leader(), status)


async def write(system: casty.DistributedActorSystem, note: str) -> None:
    await system.ref("notes/a", Notes).ask(note)


async def compact(cluster: Cluster) -> None:
    await cluster.run_on(await cluster.leader(), lambda system: system.create_snapshot())
