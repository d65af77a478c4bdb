import pytest

from tests.incidents.drills.site import DrillProject


@pytest.fixture
def site(lab, database, broker, locks, tmp_path):
    """The project without any process. Django in the test's process uses its database too."""
    with DrillProject(lab, tmp_path, database) as site:
        yield site
