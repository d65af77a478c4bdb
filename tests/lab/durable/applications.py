"""Fixtures that make an application, and a project with workers of its own."""

import sys
import warnings
from collections import deque
from contextlib import contextmanager

import pytest
from celery import Celery
from celery.backends.redis import RedisBackend
from django.contrib.auth.models import Group

from deploy.local import TREE
from operations.celery import make_durable
from operations.celery.calls import connections, own_connection, receipts
from operations.celery.main import writes
from operations.store.accepting import deployments
from sekali import discovery
from tests.host.installation import HostProject
from tests.lab.durable.site.tasks import Notes, make_app
from tests.lab.fixtures import DATABASE, make_available, use_database

SITE = "tests.lab.durable.site"


@pytest.fixture(autouse=True)
def _own_applications(without_shop_tasks, monkeypatch):
    """Each test here makes its own Celery applications, whose tasks become kinds."""
    warnings.filterwarnings("ignore", "Call to deprecated setex")  # in Celery's result backend
    monkeypatch.setattr(discovery, "postponed", [])
    monkeypatch.setattr(receipts, "_memory", receipts._Memory())
    monkeypatch.setattr(own_connection, "server", own_connection._Server())
    monkeypatch.setattr(writes, "waiting", deque())
    monkeypatch.setattr(deployments, "_synonyms", [])
    yield
    own_connection.close_idle()
    connections.close_kept()


@contextmanager
def closing(app):
    """Celery leaves the sockets of a result backend to the garbage collector, in a later test."""
    with app:
        try:
            yield app
        finally:
            if isinstance(backend := app.backend, RedisBackend):
                backend.result_consumer.stop()
                backend.result_consumer._pubsub = None  # or a deleted result would reconnect
                backend.client.connection_pool.disconnect()


@pytest.fixture
def durable_app(broker):
    """With ``make_durable()``, a real broker, and no result backend."""
    with closing(Celery("shop", set_as_current=False, fixups=[])) as app:
        make_durable(app)
        app.conf.broker_url = broker.url
        yield app


@pytest.fixture
def app_with_db(durable_app, db):
    """For calls that stay in the test's transaction, and that ``drain()`` runs."""
    Group.objects.all().delete()  # the roles of operators
    return durable_app


class ProjectWithWorkers(HostProject):
    """Starts the project's own workers. Each sees the database and the broker of the test."""

    def __init__(self, lab, directory, database):
        times = {"SEKALI_LOST_MESSAGE_AGE": "1"}
        times |= {"SEKALI_LOST_MESSAGE_INTERVAL": "0.5", "SEKALI_DISPATCH_INTERVAL": "0.1"}
        own = {"DJANGO_SETTINGS_MODULE": f"{SITE}.settings", "REDIS_URL": lab.broker.url}
        env = {"PYTHONPATH": str(TREE), "C_FORCE_ROOT": "1", **own, **times}
        super().__init__(lab, sys.executable, directory, database, **env)
        self.notes = Notes(directory)

    def worker(self, options="-c 2"):
        command = f"-m celery -A {SITE}.worker worker -l INFO --without-mingle --without-gossip"
        return self.start(f"{command} {options}", ready="ready.")

    def app(self):
        has_backend = "NO_BACKEND" not in self.env
        return closing(make_app(self.lab.broker.url, self.notes, has_backend=has_backend))


@pytest.fixture
def site(lab, database, broker, tmp_path):
    with ProjectWithWorkers(lab, tmp_path, database) as site:
        yield site


@pytest.fixture(scope="module")
def _running_site(lab, migrated_template, tmp_path_factory):
    for server in (lab.postgres, lab.broker):
        server.start()
    lab.broker.flush()
    database = lab.postgres.create(f"{DATABASE}_site", migrated_template)
    with ProjectWithWorkers(lab, tmp_path_factory.mktemp("site"), database) as site:
        site.worker()
        yield site


@pytest.fixture
def shared_site(_running_site, django_db_blocker):
    """One prefork worker with two children and a result backend, for all tests of a file."""
    make_available(_running_site.lab.broker)
    with django_db_blocker.unblock():
        use_database(f"{DATABASE}_site")
        yield _running_site
        use_database(DATABASE)
