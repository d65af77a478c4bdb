"""System checks of the settings."""

import pytest
from django.db.utils import ConnectionHandler
from pytest_django import Settings

from operations.diagnostics import checks
from operations.diagnostics.checks import check_order_of_timeouts


def test_the_default_timeouts_are_in_order() -> None:
    assert check_order_of_timeouts() == []


@pytest.mark.req("B3")
@pytest.mark.parametrize(
    ("setting", "seconds", "id"),
    [
        ("SEKALI_VISIBILITY_TIMEOUT", 1, "E001"),
        ("SEKALI_SOFT_TIME_LIMIT", 10_000, "E002"),
        ("DATABASE_IDLE_IN_TRANSACTION_TIMEOUT", 10_000, "E003"),
        ("DATABASE_LOCK_TIMEOUT", 10_000, "E004"),
        ("LOCKS_TIMEOUT", 10_000, "E005"),
        ("SEKALI_LEASE_TTL", 0.1, "E007"),
        ("SEKALI_CONSUMER_TIMEOUT", 1, "E008"),
    ],
)
def test_a_timeout_that_would_interrupt_another_is_an_error(
    settings: Settings, setting: str, seconds: float, id: str
) -> None:
    settings.BROKER_URL = "amqp://never-connected"
    setattr(settings, setting, seconds)
    assert f"operations.{id}" in [problem.id for problem in check_order_of_timeouts()]


def test_an_assignment_that_would_be_in_force_only_in_part_is_an_error(settings: Settings) -> None:
    settings.DATABASE_CONNECTION = {}  # as after the star import
    assert checks.check_assignments() == []
    settings.CACHE_URL = "redis://elsewhere/1"
    settings.SEKALI_KEY_RETENTION = 1  # no other setting is made from it
    (error,) = checks.check_assignments()
    assert error.msg == "CACHE_URL was assigned."
    del settings.DATABASE_CONNECTION
    assert checks.check_assignments() == []


def test_a_database_that_is_not_postgresql_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    monkeypatch.setattr(checks, "connections", ConnectionHandler({"default": sqlite}))
    found = [problem.id for check in checks.ALL for problem in check()]
    assert found == ["operations.W015"]
    assert [problem.id for problem in checks.check_deployed_database()] == ["operations.E015"]


def test_a_misspelt_setting_is_named_with_the_nearest_one(settings):
    settings.SEKALI_STORE_LOGS, settings.SEKALI_EVIDENCE_AGE = False, 10
    assert checks.check_setting_names() == []
    settings.SEKALI_STORE_LOG = False
    (warning,) = checks.check_setting_names()
    assert warning.msg == "There is no setting SEKALI_STORE_LOG."
    assert warning.hint == "Did you mean SEKALI_STORE_LOGS?"
