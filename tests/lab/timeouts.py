"""The time-outs of a test run, and the markers with which a test chooses others.

In production, Sekali gives up on Valkey after a fraction of a second and goes on without it. A busy
test machine stalls for longer than that, so the lab's limits are generous. Autovacuum is off for a
similar reason: it takes locks and changes query plans at moments that no test controls.
"""

import pytest

#: The lease server's time-out must stay below a quarter of ``SEKALI_LEASE_TTL``.
GENEROUS = {
    "LOCKS_TIMEOUT": 7,
    "CACHE_TIMEOUT": 10,
    "CACHE_LOAD_WAIT": 120,
    "SEKALI_PUBLISH_TIMEOUT": 30,
}
#: In the order that the system checks demand.
SHORT = {
    "LOCKS_TIMEOUT": 0.5,
    "DATABASE_LOCK_TIMEOUT": 1,
    "DATABASE_IDLE_IN_TRANSACTION_TIMEOUT": 2,
    "SEKALI_CLAIM_TTL": 3,
    "SEKALI_LOST_MESSAGE_AGE": 1,
    "SEKALI_LEASE_TTL": 4,
    "SEKALI_SOFT_TIME_LIMIT": 8,
    "SEKALI_TIME_LIMIT": 10,
    "SEKALI_VISIBILITY_TIMEOUT": 20,
}
MARKERS = (
    "production_timeouts: the test makes a Valkey or a broker hang, or looks at the defaults",
    "short_timeouts(**seconds): the test waits for a claim, lease or limit to expire",
)
#: These outlive their test, because a dropped broker would leave its sockets unclosed.
_production_brokers = {}


def _as_setting(variable):
    """Some of the shop's variables have no prefix."""
    return f"SEKALI_{variable.removeprefix('SEKALI_')}"


@pytest.fixture(autouse=True)
def _marked_timeouts(request, monkeypatch):
    """Apply the markers to this process and to the processes that the test starts.

    The keyword arguments of ``short_timeouts`` add or replace settings. The database sessions of
    this process keep their limits.
    """
    if request.node.get_closest_marker("production_timeouts"):
        request.getfixturevalue("_production_timeouts")
    else:  # on a busy machine, the audit would skip a quick loader
        monkeypatch.setattr("locks.cache.counters.SLOW_LOAD_US", 120_000_000)
    if short := request.node.get_closest_marker("short_timeouts"):
        settings = request.getfixturevalue("settings")
        for name, seconds in (SHORT | short.kwargs).items():
            monkeypatch.setenv(name, str(seconds))
            setattr(settings, _as_setting(name), float(seconds))


@pytest.fixture
def _production_timeouts(monkeypatch, settings):
    from sekali.conf import conf

    # A broker keeps the time-out with which it was first used.
    monkeypatch.setattr("operations.engine.broker.selection._brokers", _production_brokers)
    for name in GENEROUS:
        monkeypatch.delenv(name)
        setattr(settings, _as_setting(name), None)
        setattr(settings, _as_setting(name), getattr(conf, name))


@pytest.fixture
def as_in_production(_production_timeouts, postgres, migrated_template):
    """Give the failure lab the time-outs and the autovacuum that users have."""
    postgres.set_autovacuum("on")
    yield
    postgres.recover()
    postgres.set_autovacuum("off")


@pytest.fixture
def early_resend(settings, monkeypatch):
    """For tests that lose messages. On a busy machine it also duplicates some that are not lost."""
    monkeypatch.setenv("SEKALI_LOST_MESSAGE_AGE", "1")
    settings.SEKALI_LOST_MESSAGE_AGE = 1.0
