"""The settings of the core, with the library's defaults."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Options:
    """Times are milliseconds, sizes bytes. The protocol's own limits are in `spec/protocol.toml`."""

    expected_size: int
    """The number of servers that form the cluster; used until a member list is locked."""
    election_ms: int = 1000
    """Election timeouts are drawn from [election, 2 × election] (spec ELECT-1)."""
    is_standalone: bool = False
    """Whether no other server can connect. With no leader to wait for, the first election starts at once."""
    heartbeat_ms: int = 300
    announce_ms: int = 0
    """How long the commit index of a quiet leader waits for entries that carry it (spec COMMIT-7)."""
    batch_bytes_max: int = 1 << 20
    """Entry data per request. A larger entry is sent alone."""
    chunk_bytes_max: int = 1 << 20
    """Snapshot data per request."""
    inflight_requests_max: int = 64
    """Unanswered requests with entries per follower. More would only wait in its kernel."""
    inflight_bytes_max: int = 8 << 20
    """Entry data on its way to one follower: half of what a connection may hold before it is closed."""
    log_memory_bytes: int = 64 << 20
    """Entries beyond this leave the memory, oldest first, when they are durable and were given to the
    application. A leader reads them from its disk for followers that are far behind."""
    uncommitted_bytes_max: int = 64 << 20
    """Beyond this, proposals are refused. It limits the memory of a leader that cannot reach its majority."""
    kept_entries: int = 0
    """This many entries stay in the log although a snapshot covers them, or more if they take less space than
    the snapshot. Followers that lack only these need no snapshot. 0 keeps none."""
    kept_bytes_max: int = 64 << 20
    """The most that these entries take. The entries after a snapshot in transfer may take as much, or twice the
    size of that snapshot if that is more."""
    stalled_ms_max: int = 10_000
    """A leader steps down when a write takes longer (spec LEADER-9)."""
    replace_lost_disks: bool = False
    """Whether a leader by itself replaces a voter that comes back with another store (spec MEMBERS-12)."""
    snapshot_bytes_max: int = 1 << 40
    """A snapshot that is announced as larger is refused with its first chunk."""

    def __post_init__(self) -> None:
        for name in (
            "expected_size",
            "batch_bytes_max",
            "chunk_bytes_max",
            "inflight_requests_max",
            "inflight_bytes_max",
            "log_memory_bytes",
            "snapshot_bytes_max",
        ):
            if getattr(self, name) < 1:
                msg = f"{name} must be at least 1, not {getattr(self, name)}"
                raise ValueError(msg)
        if not 0 < self.heartbeat_ms < self.election_ms:
            msg = (
                f"heartbeats must be more frequent than elections: heartbeat {self.heartbeat_ms} ms, "
                f"election {self.election_ms} ms"
            )
            raise ValueError(msg)
