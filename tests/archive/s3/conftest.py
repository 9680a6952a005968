import uuid
from collections.abc import Iterator

import pytest

from tests.archive.s3.seaweedfs import ACCESS_KEY, BUCKET, SECRET_KEY, SeaweedFS
from tests.archive.stub_server import use_endpoint


@pytest.fixture(scope="session")
def seaweedfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SeaweedFS]:
    server = SeaweedFS(tmp_path_factory.mktemp("seaweedfs"))
    try:
        server.start()
        server.wait_until_ready()
        yield server
    finally:
        server.kill()


@pytest.fixture
def url(seaweedfs: SeaweedFS, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the URL of an empty archive, and put the server's address and credentials in the environment."""
    credentials = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
    use_endpoint(monkeypatch, seaweedfs.endpoint, credentials)
    return f"s3://{BUCKET}/tests/{uuid.uuid4().hex}"
