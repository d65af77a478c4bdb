"""What a dispatching worker sends to PostgreSQL in a minute in which it has nothing to do.

If a new duty changes these counts, let it look for its work with ``database.search()`` or
``finds()``, which add it to the one question of each round. Raise a count only for a stated reason.
"""

from contextlib import ExitStack, closing

import pytest

from operations import operation, testing
from operations.definitions import registry
from operations.engine.broker import get_broker
from operations.models import DeadLetter
from operations.running.dispatch import duties
from operations.running.dispatch.dispatcher import Dispatcher
from operations.running.dispatch.presence import Presence
from operations.store.database import agenda, execute, finds
from operations.store.database.dedicated import new_connection
from operations.store.database.swapping import as_default
from tests.costs.meter import Meter
from tests.lab.durable import declare
from tests.lab.durable.applications import _own_applications, durable_app
from tests.lab.rounds import rounds_of, run_rounds

__all__ = ["_own_applications", "durable_app"]

pytestmark = [pytest.mark.slow, pytest.mark.new_database]

#: Each of the 120 rounds has the question and its settings. The sign of life for ``doctor`` takes
#: 60 statements, the node's row 40 (48 in real time), and duties of five seconds or more the rest.
WITHOUT_PLANS = 388
#: Each kept plan is made again once a minute.
WITH_PLANS = 408


@pytest.fixture
def idle_minute(database, broker, durable_app, monkeypatch):
    """Return a function that counts. The database has a dead letter, and a call for tomorrow."""
    monkeypatch.setattr(registry, "_kinds", {})
    task = declare(durable_app, lambda: 1 / 0, name="remind")
    task.apply_async(countdown=86_400)
    task.delay()
    testing.drain(raise_errors=False)
    assert DeadLetter.objects.count() == 1

    def count(url=database, own_broker=None):
        node, counts = Presence("celery_worker", "idle"), []

        def script():
            for _ in range(2):  # in the first minute, it learns the intervals of the duties
                for _ in range(120):
                    node.renew_if_due()
                    yield from rounds_of(0.5)
                counts.append(meter.take().statements)

        with ExitStack() as stack:
            meter, db = Meter(stack, url, broker.url), new_connection()
            db.settings_dict["PORT"] = meter.postgres.port
            db.settings_dict["OPTIONS"] |= {"sslmode": "disable", "gssencmode": "disable"}
            with closing(db), as_default(db):
                run_rounds(Dispatcher(own_broker, node), script())
        return counts[-1]

    return count


def test_a_celery_worker(idle_minute):
    assert idle_minute() == WITH_PLANS


@pytest.mark.release
def test_with_a_declared_pooler(idle_minute, settings):
    settings.SEKALI_DATABASE_POOLED = True
    assert idle_minute() == WITHOUT_PLANS


@pytest.mark.release
def test_behind_pgbouncer(idle_minute, pooler):
    assert idle_minute(pooler(2).url) == WITHOUT_PLANS


def test_with_operations(idle_minute, settings):
    settings.SEKALI_DATABASE_POOLED = True
    operation("idle.job", rate="5/s", rate_key="{account}")(lambda account: account)
    assert idle_minute(own_broker=get_broker()) == WITHOUT_PLANS


def stays_out():
    execute("SELECT FROM operations_pause", {})


def joins():
    finds("SELECT FROM operations_pause", {})


@pytest.mark.release
@pytest.mark.parametrize(("duty", "more"), [("stays_out", 2), ("joins", 0)])
def test_a_new_duty_that_stays_out_of_the_question_changes_the_count(
    idle_minute, settings, monkeypatch, duty, more
):
    settings.SEKALI_DATABASE_POOLED = True
    monkeypatch.setitem(duties._intervals, f"{__name__}.{duty}", 30)
    assert idle_minute() == WITHOUT_PLANS + more


@pytest.mark.release
def test_without_the_question_each_duty_searches_for_itself(idle_minute, monkeypatch):
    """The negative control."""
    monkeypatch.setattr(agenda.Agenda, "ask", lambda *_: None)
    assert idle_minute() > 5 * WITH_PLANS
