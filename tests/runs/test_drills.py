"""The drills of `tools/stress` pass on real processes."""

import pytest

from tests.support.commands import run_command

PREVIOUS_MINOR_RELEASE = "e1ecffe8"
"""The last commit of the previous minor version. The first of a major version has none, and names itself."""

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(3600)]


@pytest.mark.parametrize("drill", ["distributed", "lifecycle", f"upgrade {PREVIOUS_MINOR_RELEASE}"])
def test_the_drill_passes(drill: str) -> None:
    run_command(f"python tools/stress {drill}")


@pytest.mark.needs("tmpfs")
def test_five_minutes_of_the_soak_pass() -> None:
    run_command("python tools/stress soak --seconds 300")


def test_the_blocking_client_works_in_django_celery_and_other_hosts() -> None:
    run_command("tools/dev hosts")
