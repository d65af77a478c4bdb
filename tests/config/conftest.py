"""gunicorn behind nginx, as clients meet it."""

import re
from contextlib import ExitStack

import pytest

from tests.config.nginx import nginx
from tests.config.wire import Wire
from tests.operations.api.client import new_client


@pytest.fixture(scope="module")
def proxy_url(lab, module_stack):
    """Slow clients are not cut off here, so no test passes by waiting for that."""

    def patient(folder, _port):
        path = folder / "sekali-api.conf"
        path.write_text(
            "lingering_timeout 1m;" + re.sub(r"timeout \d+m?s", "timeout 1h", path.read_text())
        )

    module_stack.start(workers=0, dispatchers=0, sandbox=False)
    with nginx(lab, module_stack.api_url, patient) as url:
        yield url


@pytest.fixture
def api(proxy_url, shared_stack):
    with new_client(proxy_url) as client:
        yield client


@pytest.fixture
def connect(proxy_url):
    """Opens connections, which are closed after the test."""
    with ExitStack() as opened:
        yield lambda url=proxy_url: opened.enter_context(Wire(url, timeout=60))


@pytest.fixture
def wire(connect):
    return connect()
