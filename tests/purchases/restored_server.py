"""Points the test's own process at a restored database, and back afterwards."""

from collections.abc import Iterator

import httpx
import pytest
from django.db import connections


def use_server(url: str) -> None:
    """Let the test's own process look into this database."""
    connection = connections["default"]
    connection.close()
    found = httpx.URL(url)
    connection.settings_dict |= {
        "HOST": found.host,
        "PORT": str(found.port),
        "USER": found.username,
        "PASSWORD": found.password,
        "NAME": found.path.strip("/"),
    }


@pytest.fixture
def _same_server_afterwards(database: str) -> Iterator[None]:
    before = dict(connections["default"].settings_dict)
    yield
    connections["default"].close()
    connections["default"].settings_dict |= before
