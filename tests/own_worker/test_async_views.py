"""Async views under ``@idempotent``, behind uvicorn."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import httpx
import psycopg
import pytest

from deploy.local.ports import HOST
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.slow

SETTINGS = """
ROOT_URLCONF, ALLOWED_HOSTS = "shop.async_views", ["*"]
MIDDLEWARE = ["shop.async_views.noting_cancellations"]
"""
TEAMS = "SELECT count(*) FROM auth_group WHERE name LIKE 'team %'"
UVICORN = "-m uvicorn django.core.asgi:get_asgi_application --factory"


class Teams:
    """The client of one view."""

    def __init__(self, shop, port, view):
        self.shop, self.port, self.view = shop, port, view

    def request(self, name):
        key = str(uuid.uuid5(uuid.NAMESPACE_URL, name))
        return f'"{name}"', {"Idempotency-Key": key, "Content-Type": "application/json"}

    def add(self, name):
        (body, headers), url = self.request(name), f"http://{HOST}:{self.port}/{self.view}"
        return httpx.post(url, content=body, headers=headers, timeout=PATIENCE, trust_env=False)

    def add_again(self, name):
        """Resend the request for as long as the first one runs."""
        return wait_until(lambda: (sent := self.add(name)).status_code != 409 and sent)

    def runs(self, name):
        return self.shop.notes("start").count([name])

    def effects(self):
        """Return the numbers of teams and of calls."""
        counts = f"SELECT ({TEAMS}), count(*) FROM operations_operation"
        with psycopg.connect(self.shop.database) as session:
            return session.execute(counts).fetchone()


def check_duplicates(teams, red, blue):
    with ThreadPoolExecutor(2) as clients:
        first, other = clients.submit(teams.add, red), clients.submit(teams.add, blue)
        wait_until(lambda: teams.runs(red) and teams.runs(blue))
        assert teams.add(red).status_code == 409
        teams.shop.open(red)
        teams.shop.open(blue)
        assert teams.add_again(red).json() == first.result().json() != other.result().json()
    assert teams.runs(red) == 1


def check_hanging_up(teams, name):
    client = HTTPConnection(HOST, teams.port)
    client.request("POST", f"/{teams.view}", *teams.request(name))
    wait_until(lambda: teams.runs(name))
    client.close()
    wait_until(lambda: [name] in teams.shop.notes("cancelled"))
    teams.shop.open(name)
    resent = teams.add_again(name)
    assert (resent.status_code, resent.headers["Idempotent-Replayed"]) == (200, "true")
    assert teams.runs(name) == 1


def check_failure(teams, name):
    gate, before = teams.shop.path / f"{name}.open", teams.effects()
    gate.write_text("fail")
    assert (teams.add(name).status_code, teams.effects()) == (500, before)
    gate.write_text("")
    assert teams.add(name).status_code == 200


def test_each_request_commits_its_row_and_its_call_once(new_shop, lab):
    shop, port = new_shop("durable"), lab.port()
    shop.project.append("mysite/settings.py", SETTINGS)
    shop.project.start(f"{UVICORN} --host {HOST} --port {port}", ready="Uvicorn running")
    for number, view in enumerate(["function", "class", "ninja"], start=1):
        teams = Teams(shop, port, view)
        check_duplicates(teams, f"red-{view}", f"blue-{view}")
        check_hanging_up(teams, f"green-{view}")
        check_failure(teams, f"gray-{view}")
        assert teams.effects() == (4 * number, 4 * number)
