import pytest

from casty.testing import Cluster
from tests.workflow.application import Application


@pytest.fixture
def app(cluster: Cluster) -> Application:
    return Application(cluster)
