"""Runs the manual's step-by-step restore procedures against a real S3 server, also with read-only access."""

from pathlib import Path

import pytest

from tests.archive.s3.seaweedfs import READ_ONLY_ACCESS_KEY
from tests.archive.test_runbooks import (
    Machine,
    podman_container,
    running_production,
    test_container_needs_its_archive_only_if_its_disk_is_empty,
    test_container_restores_itself_onto_an_empty_disk,
    test_rehearsal_shows_the_data_and_runs_no_job,
    test_staging_gives_pending_jobs_to_stand_ins,
)

# Pytest collects the imported tests here too, with this package's fixtures.
__all__ = [
    "test_container_needs_its_archive_only_if_its_disk_is_empty",
    "test_container_restores_itself_onto_an_empty_disk",
    "test_rehearsal_shows_the_data_and_runs_no_job",
    "test_staging_gives_pending_jobs_to_stand_ins",
]

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture
def read_only_credentials() -> dict[str, str]:
    return {"AWS_ACCESS_KEY_ID": READ_ONLY_ACCESS_KEY}


async def test_read_only_credentials_keep_a_copied_container_from_taking_over(
    url: str, read_only_credentials: dict[str, str], tmp_path: Path
) -> None:
    staging = Machine(tmp_path / "staging", url, read_only_credentials)
    async with running_production(tmp_path, url):
        done = await staging.run(staging.container(podman_container()))
        assert done.status == 78, done
        assert "credentials" in done.err
        assert not staging.data.exists()
