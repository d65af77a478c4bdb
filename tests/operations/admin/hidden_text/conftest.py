from contextlib import ExitStack

import pytest

from tests.lab.durable.applications import _own_applications, durable_app
from tests.lab.durable.console_tasks import task
from tests.lab.staff import chief, staff
from tests.operations.admin.hidden_text import markers

__all__ = ["_own_applications", "chief", "durable_app", "staff", "task"]


@pytest.fixture
def _planted(task, monkeypatch):
    monkeypatch.setattr("operations.operators.diagnostics.doctor.work.is_old", lambda _: True)
    with ExitStack() as stack:
        markers.plant(task, stack)
        yield
