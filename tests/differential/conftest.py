import sys
from contextlib import ExitStack
from itertools import count

import pytest

from tests.differential.deployments import ENVIRONMENT, ServiceDeployment, read
from tests.host.installation import HostProject
from tests.lab.brokers import rabbit_server

__all__ = ["rabbit_server"]


@pytest.fixture(
    params=[
        pytest.param(False, id="plain", marks=pytest.mark.release),
        pytest.param(True, id="durable"),
    ]
)
def is_durable(request):
    """The control runs none of our code, so it is enough to run it before a release."""
    return request.param


@pytest.fixture
def new_service(lab, postgres, migrated_template, tmp_path, is_durable):
    """Makes a service, by default with a new database. Other keywords are Celery's settings."""
    numbers = count()
    with ExitStack() as stack:

        def make(name, broker_url, *, database=None, task="note", apps=(), durable=True, **celery):
            database = database or postgres.create(f"service_{next(numbers)}", migrated_template)
            options = {"is_durable": is_durable and durable, "task": task, "apps": apps}
            options["celery"] = {"broker_url": broker_url, **celery}
            service = stack.enter_context(
                ServiceDeployment(lab, tmp_path / name, database, options)
            )
            stack.callback(service.print_logs)
            return service

        yield make
    assert read(tmp_path / "refused") == []


@pytest.fixture
def rabbit(rabbit_server):
    return rabbit_server


@pytest.fixture(scope="module")
def sqs(lab, tmp_path_factory):
    """The host and port of moto, which stands in for SQS."""
    port, path = lab.port(), tmp_path_factory.mktemp("moto")
    with HostProject(lab, sys.executable, path, lab.postgres.url, **ENVIRONMENT) as project:
        project.start(f"-m moto.server -H 127.0.0.1 -p {port}", ready="Running on")
        yield f"127.0.0.1:{port}"
