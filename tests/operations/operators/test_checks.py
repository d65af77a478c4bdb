"""System checks of the settings."""

import pytest
from django.db.utils import ConnectionHandler
from pytest_django import Settings

from operations.operators.diagnostics import checks
from operations.operators.diagnostics.checks import check_order_of_timeouts


def test_the_default_timeouts_are_in_order() -> None:
    assert check_order_of_timeouts() == []


@pytest.mark.req("B3")
@pytest.mark.parametrize(
    ("setting", "seconds", "id"),
    [
        ("SEKALI_SOFT_TIME_LIMIT", 10_000, "E002"),
        ("SEKALI_DATABASE_IDLE_IN_TRANSACTION_TIMEOUT", 10_000, "E003"),
        ("SEKALI_DATABASE_LOCK_TIMEOUT", 10_000, "E004"),
        ("SEKALI_LOCKS_TIMEOUT", 10_000, "E005"),
        ("SEKALI_LEASE_TTL", 0.1, "E007"),
    ],
)
def test_a_timeout_that_would_interrupt_another_is_an_error(
    settings: Settings, setting: str, seconds: float, id: str
) -> None:
    setattr(settings, setting, seconds)
    assert f"operations.{id}" in [problem.id for problem in check_order_of_timeouts()]


def test_a_database_that_is_not_postgresql_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    monkeypatch.setattr(checks, "connections", ConnectionHandler({"default": sqlite}))
    found = [problem.id for check in checks.ALL for problem in check()]
    assert found == ["operations.W015"]
    assert [problem.id for problem in checks.check_deployed_database()] == ["operations.E015"]


@pytest.fixture(params=["setting", "variable"])
def reports_of(request, settings, monkeypatch):
    """Sets a name in Django's settings or in the environment, and returns its check's messages."""

    def reports_of(name):
        if request.param == "setting":
            setattr(settings, name, "1")
        else:
            monkeypatch.setenv(name, "1")
        return [each for each in checks.check_setting_names() if f"{name}." in each.msg]

    return reports_of


@pytest.mark.parametrize(
    ("wrong", "right"),
    [("STORE_LOG", "STORE_LOGS"), ("CLAIM_TLL", "CLAIM_TTL"), ("REDIS_URI", "REDIS_URL")],
)
def test_a_misspelt_setting_is_an_error_that_names_the_right_one(reports_of, wrong, right):
    (error,) = reports_of(f"SEKALI_{wrong}")
    assert (error.id, error.is_serious()) == ("operations.E018", True)
    assert error.msg == f"There is no setting SEKALI_{wrong}."
    assert error.hint == f"Did you mean SEKALI_{right}?"


def test_a_real_setting_is_not_reported(reports_of):
    assert reports_of("SEKALI_STORE_LOGS") == []


#: A project's own name, and those that projects of 0.17.0 may still set. No new setting may
#: resemble one of them.
OTHERS = """
SHOP_COLOUR DEFAULTS SEAL_FINGERPRINTS ENCRYPT_STEPS NAMES_FROM_TEXT MERGE_LONG_BURSTS
UNIQUE_BY_PRIORITY UNIQUE_BY_SCHEMA BREAKER_SKIP_AMBIGUOUS SENTRY_SKIP_EXPECTED CACHE_IN_TESTS
EAGER_OPTIONS ATOMIC_RECOVERY LEASES_AS_LOCKS BREAKER_BEFORE_START STRICT_INVALIDATION
FAIL_LOST_WRITES TOLERATE_LEASE_EXPIRY STRICT_CHECKS
"""


def test_any_other_name_is_a_warning_that_points_to_the_changelog(reports_of):
    for name in OTHERS.split():
        (warning,) = reports_of(f"SEKALI_{name}")
        assert (warning.id, warning.is_serious()) == ("operations.W018", False)
        assert "CHANGELOG.md" in warning.hint
