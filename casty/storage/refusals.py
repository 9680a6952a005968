"""Errors for unusable data directories.

Each message explains how to fix the problem, because attempting the wrong fix can lose data.
"""

from pathlib import Path

from casty.base.shell import shell_word
from casty.errors import UnusableStorageError


class DamageError(UnusableStorageError):
    """A data directory has corrupt or missing data (STORE-7). `FileStorage` adds the `remedy`."""

    def __init__(self, message: str, last_resort: str | None = None) -> None:
        super().__init__(message)
        self.last_resort = last_resort
        """How to start from the data that remains, if that is possible."""


class UnsupportedFormatError(Exception):
    """A file header is intact, but has a format version that this release cannot read."""

    def __init__(self, found: int, oldest: int, newest: int) -> None:
        self.is_older = found < oldest
        which = (
            "an older version wrote it" if self.is_older else "a newer version wrote it, so use that version"
        )
        super().__init__(
            f"has format {found}, and this version of Casty reads formats {oldest} to {newest}. "
            f"Keep it: {which}"
        )


def damaged(path: Path, what: str) -> DamageError:
    """Return the error for a file or data directory with corrupt or missing data."""
    return DamageError(f"{path}: {what}")


def remedy(directory: Path, node_id: str, snapshot: Path | None = None) -> str:
    """Return advice on replacing a damaged data directory. None of its commands changes that directory.

    Args:
        directory: The damaged data directory.
        node_id: The id of the node that it belongs to.
        snapshot: The newest intact snapshot file in the directory, if one is known.
    """
    node = shell_word(node_id)
    destination = f"{shell_word(f'{directory}.restored')} --node-id {node}"
    lines = [
        "If a majority of the cluster still works, start this node on an empty directory with "
        f"`--node-id {node} --join-only`, and run `casty members replace {node} --seeds HOST:PORT`.",
        "If this is a single or embedded node, or no member has an intact directory, "
        "restore into a new directory on a persistent disk, and start the node on that:",
        f"  from an archive: `casty restore ARCHIVE {destination} --take-over`",
        f"  from a backup: `casty restore BACKUP {destination}`",
    ]
    if snapshot is not None:
        lines.append(
            "  from the node's own snapshot, which loses every write since that file was saved: "
            f"`casty restore {shell_word(str(snapshot))} {destination}`"
        )
    return "\n".join(lines)


def unsupported_format(path: Path, error: UnsupportedFormatError) -> UnusableStorageError:
    """Return the error for an intact file in a data directory that an incompatible release wrote (STORE-3)."""
    if error.is_older:
        command = conversion_command(path.parent, Path(f"{path.parent}.converted"))
        remedy = f"convert the directory with `{command}`, and start the node on the new one"
    else:
        remedy = "to change the version of a member, start it with another, empty directory and replace it"
    return UnusableStorageError(f"{path}: {error}; {remedy}")


def unsupported_backup(path: Path, error: UnsupportedFormatError) -> UnusableStorageError:
    """Return the error for an intact backup that an incompatible release wrote."""
    remedy = "; `casty restore` converts it into a new data directory" if error.is_older else ""
    return UnusableStorageError(f"{path}: {error}{remedy}")


def is_older_format(error: UnusableStorageError) -> bool:
    """Return whether a file was refused because it must be converted first."""
    return isinstance(error.__cause__, UnsupportedFormatError) and error.__cause__.is_older


def conversion_command(source: Path, destination: Path) -> str:
    """Return the command that converts a data directory of an older format."""
    return f"casty recover {shell_word(str(source))} --new-cluster --convert-to {shell_word(str(destination))}"
