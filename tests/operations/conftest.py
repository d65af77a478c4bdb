"""One API process, shared by the tests that only send requests, and a supplier that fails."""

from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest
from django.db import connection
from pytest_django import DjangoDbBlocker, Settings

from inventory.supplier_dependency import SUPPLIER
from operations import DependencyError, NotReady
from operations.dependencies import calling
from sekali.conf import conf
from tests.lab.fixtures import API_DATABASE, make_available, use_database
from tests.lab.processes import Stack
from tests.lab.services import Lab, ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.api.client import Client, new_client
from tests.operations.dependencies.breaker_calls import keep_open


@pytest.fixture(scope="session")
def api_stack(
    lab: Lab, migrated_template: str, django_db_blocker: DjangoDbBlocker
) -> Iterator[Stack]:
    """An API without workers, so operations stay pending."""
    for server in lab.servers:
        server.start()
    url = lab.postgres.create(API_DATABASE, migrated_template)
    with Stack(lab, url, name="api") as stack:
        stack.start(workers=0, dispatchers=0, sandbox=False)
        yield stack


@pytest.fixture
def api(api_stack: Stack, django_db_blocker: DjangoDbBlocker) -> Iterator[Client]:
    """A client with a new user. Meanwhile Django in this process uses the API's database."""
    make_available(*api_stack.lab.servers)
    api_stack.apis[0].start()
    with django_db_blocker.unblock():
        is_connected = connection.connection is not None and connection.is_usable()
        if not is_connected or connection.settings_dict["NAME"] != API_DATABASE:
            use_database(API_DATABASE)
        with new_client(api_stack.api_url) as client:
            yield client


@pytest.fixture
def supplier_fails(locks: ValkeyServer, settings: Settings) -> Iterator[Callable[[], None]]:
    """Opens the circuit breaker of the supplier for the rest of the test."""

    def fail() -> None:
        for _ in range(conf.SEKALI_BREAKER_MINIMUM):
            with (
                suppress(DependencyError, NotReady),
                calling(retry=False, waited=0),
                SUPPLIER.call(),
            ):
                raise DependencyError(SUPPLIER.name)
        keep_open(SUPPLIER, locks)
        wait_until(lambda: SUPPLIER.breaker_state().state == "open")

    yield fail
    locks.flush()  # closes the breaker
    wait_until(lambda: SUPPLIER.breaker_state().state == "closed")
