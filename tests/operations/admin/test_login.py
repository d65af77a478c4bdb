"""The admin's login, limited by django-axes. It needs no cache server."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from axes.models import AccessAttempt
from django.contrib.auth.models import User
from django.db import connection
from django.test import Client
from django.utils import timezone

pytestmark = pytest.mark.slow

PASSWORD = "correct horse"


@pytest.fixture(autouse=True)
def _admin(database, settings):
    settings.AXES_FAILURE_LIMIT = 3
    settings.SEKALI_PROXIES = 1
    User.objects.create_superuser("admin", password=PASSWORD)


def log_in(name, password, address="192.0.2.99"):
    form = {"username": name, "password": password}
    return Client(HTTP_X_FORWARDED_FOR=address).post("/admin/login/?next=/admin/", form).status_code


@pytest.mark.quick
def test_an_account_is_locked_for_all_addresses_and_opens_again():
    names = enumerate(["admin", "ADMIN", "admin"])
    assert [log_in(name, "guess", f"192.0.2.{n}") for n, name in names] == [200, 200, 429]
    assert log_in("admin", PASSWORD) == 429
    assert "guess" not in str(list(AccessAttempt.objects.values()))
    AccessAttempt.objects.update(attempt_time=timezone.now() - timedelta(minutes=6))
    assert log_in("admin", PASSWORD) == 302


@pytest.mark.parametrize("address", ["2001:db8::{}", "::ffff:192.0.2.1", "192.0.2.1:5{}", "odd{}"])
def test_one_client_cannot_try_many_accounts(address):
    assert [log_in(f"user-{n}", "guess", address.format(n)) for n in range(3)] == [200, 200, 429]
    assert log_in("admin", PASSWORD, "::ffff:192.0.2.2") == 302


def test_two_people_can_log_in_at_the_same_time(monkeypatch):
    both, check = threading.Barrier(2, timeout=60), User.check_password

    def check_together(user, password):
        both.wait()
        return check(user, password)

    def run(_):
        try:
            return log_in("admin", PASSWORD)
        finally:
            connection.close()

    monkeypatch.setattr(User, "check_password", check_together)
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(run, range(2))) == [302, 302]
