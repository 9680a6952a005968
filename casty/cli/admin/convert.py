"""The part of `casty recover` and `casty restore` that converts the data of Casty 0.1 and 0.2."""

from pathlib import Path

from casty.base.shell import shell_word
from casty.cli.admin.new_directory import change_owner, files_in, new_data_directory
from casty.cli.output import say
from casty.conversion.files import OldData, read_backup, read_directory, reporting_damage
from casty.conversion.result import NeedsOldCodeError, convert
from casty.errors import UnusableStorageError
from casty.raft.types import NodeId, Snapshot
from casty.raft_host.apply.snapshot_format import Read
from casty.raft_host.disk.restore import begin_new_cluster
from casty.storage.refusals import conversion_command


def convert_backup(file: Path) -> tuple[Snapshot, Read, list[str]]:
    """Return an old backup's snapshot, a reader of its converted data, and notes for the operator."""
    with reporting_damage(file):
        old = read_backup(file)
        state, _, notes = convert(old)
    return old.snapshot._replace(size=len(state)), lambda offset, size: state[offset : offset + size], notes


def convert_directory(source: Path, destination: Path, *, redeliver: bool) -> None:
    """Write the first directory of a new cluster from an old one, which does not change."""
    if destination.resolve().is_relative_to(source):
        raise ValueError(f"{destination}: expected a directory outside {source}")
    with reporting_damage(source):
        node_id, old = read_directory(source)
        try:
            state, log, notes = convert(old, redeliver=redeliver)
        except NeedsOldCodeError as left:
            raise UnusableStorageError(_refusal(source, destination, node_id, old, left)) from None
    is_new = not destination.exists()
    with new_data_directory(destination) as unfinished:
        begin_new_cluster(unfinished, node_id, old.term, old.snapshot, [state], [log] if log else [])
    if is_new:
        change_owner([destination, *files_in(destination)], source.stat())
    index = old.snapshot.last_included_index + len(old.log)
    term = old.log[-1].term if old.log else old.snapshot.last_included_term
    say(f"{destination}: node {node_id} converted through entry {index:,} of term {term:,}.")
    say("Uncommitted entries may have taken effect.")
    say("If the cluster had other members, use the one with the highest term, and then the highest entry.")
    say("Never start the other nodes with their old directories again.")
    for note in notes:
        say(note)


def _refusal(source: Path, destination: Path, node_id: NodeId, old: OldData, left: NeedsOldCodeError) -> str:
    lines = [
        f"{source}: nothing was written, because only the application's old code can apply these messages:",
        str(left),
        "To convert everything exactly, start the old version, call `await system.create_snapshot()` after "
        "the last message, stop it, and run this command again.",
        "To let the new code handle the messages again, with a new `ctx.time`, run: "
        f"`{conversion_command(source, destination)} --redeliver`",
    ]
    if old.file is not None:
        lines.append(
            "To convert only the snapshot, and lose the whole log after it, run: "
            f"`casty restore {shell_word(str(old.file))} {shell_word(str(destination))} "
            f"--node-id {shell_word(node_id)} --resume`"
        )
    return "\n".join(lines)
