"""The settings of a test run. Django reads them later (``-p tests.lab.plugin``).

The first fixture that needs a server starts it.
"""

import importlib
import os
import secrets

import pytest

# The bare asserts of these modules show their values. Not all of ``tests`` is listed, because
# pytest also shortens and extends the messages that negative controls match.
pytest.register_assert_rewrite(
    "tests.incidents.operator_steps",
    "tests.lab.accepting",
    "tests.lab.processes",
    "tests.lab.services",
    "tests.locks.leases.holding",
    "tests.operations.admin.call_pages",
    "tests.operations.api.expect",
    "tests.operations.running.attempts.step_handlers",
    "tests.lab.durable.worker_child",
    "tests.operations.operators.erasure.erasing",
    "tests.operations.operators.exporter.scrape",
    "tests.operations.http.idempotency.clicks",
    "tests.operations.store.large_table",
)

from tests.lab import timeouts  # noqa: E402
from tests.lab.services import Lab  # noqa: E402

try:
    _lab = Lab()
except RuntimeError as error:
    raise pytest.UsageError(str(error)) from None

# These replace the variables of the shell, because tests delete all data of these servers.
os.environ.update(_lab.environment())
os.environ.update({name: str(seconds) for name, seconds in timeouts.GENEROUS.items()})
os.environ.update(
    {
        "SECRET_KEY": secrets.token_urlsafe(50),
        "DEBUG": "0",
        "ALLOWED_HOSTS": "localhost,127.0.0.1,testserver",
        "STRIPE_API_KEY": "sk_test_sandbox",
        "STRIPE_API_BASE": "",
        # Tests that make attempts by hand expect each to start.
        "STRIPE_PURCHASE_RATE": "1000/s",
        "SUPPLIER_URL": "",
        "SENTRY_DSN": "",
        "OTEL_EXPORTER_OTLP_ENDPOINT": "",
        "LOG_FORMAT": "json",
        "LOG_LEVEL": "INFO",
        "SEKALI_ROLE": "manage",
        "EXTRA_APPS": "tests.lab.scripted",
        # Files of killed processes are removed with this directory.
        "TMPDIR": str(_lab.directory),
        # Delays are shorter than in production.
        "SEKALI_RETRY_BACKOFF": "0.2,0.4,0.8,1.6",
        "SEKALI_PARK_DELAY": "0.5",
        "SEKALI_DISPATCH_INTERVAL": "0.2",
        "SEKALI_LOST_MESSAGE_INTERVAL": "0.5",
        "SEKALI_SHUTDOWN_GRACE": "1",
        # More calls than fail in a test of a single operation.
        "SEKALI_BREAKER_MINIMUM": "25",
    }
)


def lab() -> Lab:
    """The servers of this run."""
    return _lab


def pytest_configure(config: pytest.Config) -> None:
    for marker in timeouts.MARKERS:
        config.addinivalue_line("markers", marker)
    config.addinivalue_line("markers", "new_database: no earlier test has used its ``database``")
    config.addinivalue_line("markers", "verifies(page): the control of a runbook page's Verify")
    # After pytest-django, so that these fixtures replace its test database.
    for name in ("leaks", "own_kinds", "redis_sockets", "timeouts", "fixtures"):
        config.pluginmanager.register(importlib.import_module(f"tests.lab.{name}"), f"lab-{name}")


def pytest_unconfigure() -> None:
    _lab.close()
