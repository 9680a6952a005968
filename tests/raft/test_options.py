"""The settings of the core, and the values that it refuses."""

import pytest

from casty.raft.options import Options


def test_the_defaults_match_the_specification() -> None:
    """[ELECT-1] [LEADER-1] [LEADER-8] The defaults are a 1 s election timeout, a 0.3 s heartbeat interval, and
    batches and chunks of 1 MiB.
    """
    options = Options(expected_size=3)
    times = (options.election_ms, options.heartbeat_ms)
    sizes = (options.batch_bytes_max, options.chunk_bytes_max, options.snapshot_bytes_max)
    assert (times, sizes) == ((1000, 300), (1 << 20, 1 << 20, 1 << 40))


@pytest.mark.parametrize("size", [0, -1])
def test_a_cluster_without_servers_is_refused(size: int) -> None:
    """[FORM-4] The expected cluster size must be at least 1."""
    with pytest.raises(ValueError, match=f"expected_size must be at least 1, not {size}"):
        Options(expected_size=size)


@pytest.mark.parametrize(("heartbeat", "election"), [(0, 10), (-1, 10), (10, 10), (11, 10)])
def test_heartbeats_must_be_more_frequent_than_elections(heartbeat: int, election: int) -> None:
    """[LEADER-1] A leader whose heartbeats were slower than the election timeout would be deposed over and over
    (Raft paper, §5.6).
    """
    with pytest.raises(ValueError, match=f"heartbeat {heartbeat} ms, election {election} ms"):
        Options(expected_size=3, heartbeat_ms=heartbeat, election_ms=election)
