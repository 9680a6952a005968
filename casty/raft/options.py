"""Settings for the Raft core, and their default values."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Options:
    """Raft settings, in milliseconds and bytes. The protocol's fixed limits are in `spec/protocol.toml`."""

    expected_size: int
    """The number of servers that form the cluster; used until a member list is locked."""
    election_ms: int = 1000
    """Election timeouts are drawn from [election, 2 × election] (spec ELECT-1)."""
    is_standalone: bool = False
    """Whether no other server can connect. With no leader to wait for, the first election starts at once."""
    heartbeat_ms: int = 300
    announce_ms: int = 0
    """How long an idle leader waits for new entries before sending its commit index alone (spec COMMIT-7)."""
    batch_bytes_max: int = 1 << 20
    """Maximum size of the entries in one request. A larger entry is sent on its own."""
    chunk_bytes_max: int = 1 << 20
    """Maximum snapshot data in one request."""
    inflight_requests_max: int = 64
    """Maximum in-flight requests per follower, apart from heartbeats. More would only sit in socket buffers."""
    inflight_bytes_max: int = 8 << 20
    """Maximum entry data in flight per follower: half the backlog at which Raft messages are dropped."""
    slow_link_bytes: int = 64 << 10
    """How much the slowest supported connection carries in one election timeout (spec LEADER-14)."""
    log_memory_bytes: int = 64 << 20
    """Memory limit for log entries.

    Above it, the oldest entries are evicted once they are durable and delivered to the application. A
    leader reads them back from disk for followers that are far behind.
    """
    uncommitted_bytes_max: int = 64 << 20
    """Uncommitted data above which proposals are rejected. This bounds memory on a leader without a quorum."""
    kept_entries: int = 0
    """Number of entries to retain behind a snapshot, so that a slightly lagging follower needs no snapshot.

    More are retained as long as they take less space than the snapshot, if a follower may lack them or
    `SnapshotTaken.needed_from` asks for them. 0 retains none.
    """
    kept_bytes_max: int = 64 << 20
    """Size limit for the entries retained by `kept_entries`.

    Entries that follow a snapshot being transferred are retained up to this size or twice the snapshot's
    size, whichever is greater.
    """
    stalled_ms_max: int = 10_000
    """A leader steps down if a disk write takes this long (spec LEADER-9)."""
    replace_lost_disks: bool = False
    """Whether the leader automatically replaces a member that returns with new storage (spec MEMBERS-12)."""
    snapshot_bytes_max: int = 1 << 40
    """Maximum size of an incoming snapshot. A larger one is refused at its first chunk."""

    @property
    def blocking_bytes(self) -> int:
        """How much data can be in flight to a follower before a heartbeat behind it may arrive too late.

        That data takes half an election timeout. The other half allows for the age of the previous heartbeat.
        """
        return self.slow_link_bytes // 2

    def __post_init__(self) -> None:
        for name in (
            "expected_size",
            "batch_bytes_max",
            "chunk_bytes_max",
            "inflight_requests_max",
            "inflight_bytes_max",
            "slow_link_bytes",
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
