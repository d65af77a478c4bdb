"""One finding of each fault also happens on a real worker, which has no plugin."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg
import pytest

from deploy.local.ports import HOST
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.release

#: ``credit`` is killed once after its write. Two calls of ``award`` wait until both have read.
PAUSE = """
import os, pathlib, signal, time
from celery import current_task

def pause():
    name = current_task.name
    if "credit" in name and not pathlib.Path(name).exists():
        pathlib.Path(name).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if "award" in name:
        pathlib.Path(f"read-{os.getpid()}").touch()
        while len(list(pathlib.Path().glob("read-*"))) < 2:
            time.sleep(0.05)
"""


class Provider(BaseHTTPRequestHandler):
    """Takes each charge, but answers the first only when the second has arrived."""

    def do_POST(self):
        self.server.keys.append(self.headers["Idempotency-Key"])
        if len(self.server.keys) == 1:
            self.server.has_second.wait(PATIENCE)
            return
        self.server.has_second.set()
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        """Requests are not logged."""


@pytest.fixture(scope="module")
def provider():
    with ThreadingHTTPServer((HOST, 0), Provider) as server:
        server.keys, server.has_second = [], threading.Event()
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture(scope="module")
def points_after(project, provider):
    """A function that calls a task for a new order, and returns that order's points at the end."""
    project.lab.broker.start()
    project.append("shop/provider.py", PAUSE)
    project.append(
        "mysite/settings.py", "CELERY_TASK_ANNOTATIONS = {'*': {'default_retry_delay': 0}}"
    )
    project.env |= {"DJANGO_SETTINGS_MODULE": "mysite.settings", "C_FORCE_ROOT": "1"}
    project.env["REDIS"] = project.lab.broker.url
    project.env["PROVIDER_URL"] = f"http://{HOST}:{provider.server_port}"
    project.run("-m", "django", "migrate", "--run-syncdb")
    project.start("-m celery -A mysite worker --concurrency 2 -l INFO", ready=" ready.")
    names = {"dbname": "DATABASE", "user": "USER", "password": "PASSWORD", "port": "PORT"}
    options = {name: project.env[f"PG{variable}"] for name, variable in names.items()}
    with psycopg.connect(host=HOST, autocommit=True, **options) as db:

        def points_after(task, calls=1):
            code = "from shop import tasks; pk = tasks.Order.objects.create().pk"
            project.run("-m", "django", "shell", "-c", code + f"; tasks.{task}.delay(pk)" * calls)
            unfinished = "SELECT FROM operations_operation WHERE state <> 'done' AND kind ~ 'shop'"
            wait_until(lambda: not db.execute(unfinished).rowcount)
            return db.execute("SELECT points FROM shop_order ORDER BY id DESC").fetchone()[0]

        yield points_after


def test_a_kill_after_the_commit_adds_the_points_twice(points_after):
    assert (points_after("credit"), points_after("credit_ok")) == (10, 5)


def test_a_race_loses_an_update(points_after):
    assert (points_after("award", calls=2), points_after("award_points", calls=2)) == (5, 10)


def test_a_timeout_charges_twice(points_after, provider):
    points_after("post")
    assert provider.keys == [None, None]
