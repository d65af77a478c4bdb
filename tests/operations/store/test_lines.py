"""What finding and claiming cost beside other processes, and beside a long transaction."""

from datetime import timedelta

import psycopg
import pytest
from django.db import connection, transaction
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from operations.definitions import registry
from operations.engine.store import candidates
from operations.engine.store.first_due import Fronts
from operations.models import Operation
from operations.store import cutoff
from operations.store.ended import reading
from tests.lab.accepting import accept, backlog
from tests.lab.scripted.operations import local
from tests.operations.running.attempts.running import elsewhere, sql
from tests.operations.store.steps import pull

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

KIND = "scripted.local"
LONG_AGO = Now() - timedelta(hours=1)


@pytest.mark.release
@pytest.mark.new_database
@pytest.mark.parametrize("is_guarded", [True, False])
def test_32_processes_need_little_more_than_one_statement_for_a_claim(monkeypatch, is_guarded):
    """This is the worst order: all the others claim between two claims of each."""
    monkeypatch.setattr(candidates, "FRESH", 3600)
    monkeypatch.setattr(candidates, "LONGEST", 3600)
    if not is_guarded:
        monkeypatch.setattr(candidates.Demand, "for_a_claim", lambda _: candidates.FEW)
    backlog(1_000)
    lines = [candidates.Candidates(registry.get(KIND)) for _ in range(32)]
    assert all(pull(KIND, each) for each in lines * 4)
    with CaptureQueriesContext(connection) as statements:
        assert all(pull(KIND, each) for each in lines * 5)
    claims = sum("nextval" in each["sql"] for each in statements)
    assert (claims <= 1.2 * 160) == is_guarded, claims


@pytest.fixture
def unvacuumed(database, monkeypatch):
    """Operations have left the line, and a transaction can still see them there."""
    monkeypatch.setattr(cutoff, "PER_ENTRY", 3600)
    monkeypatch.setattr(cutoff, "LONGEST", 3600)
    monkeypatch.setattr(candidates, "LONGEST", 0)
    backlog(500)
    Operation.objects.update(due_at=LONG_AGO)
    known, fronts = candidates.Candidates(registry.get(KIND)), Fronts()
    sql("REINDEX INDEX operations_unsent")
    with psycopg.connect(database) as long:
        long.execute("SELECT pg_current_xact_id()")
        Operation.objects.update(state="cancelled", finished_at=Now(), due_at=None)
        for _ in range(2):
            assert (known.has_more(), fronts.due([KIND])) == (False, {})
        yield known, fronts


def futile_visits(search):
    with transaction.atomic():
        sql("SET LOCAL enable_seqscan = off; SET LOCAL plan_cache_mode = force_generic_plan")
        before = sql(f"SELECT {cutoff.FUTILE_VISITS}")
        search()
        return sql(f"SELECT {cutoff.FUTILE_VISITS}") - before


def test_searches_do_not_visit_again_what_vacuum_cannot_remove(unvacuumed):
    known, fronts = unvacuumed
    assert futile_visits(known.has_more) == futile_visits(lambda: fronts.due([KIND])) == 0
    assert futile_visits(lambda: Fronts().due([KIND])) >= 500
    new = accept(publish=False)
    assert (list(fronts.due([KIND])), pull(KIND, known).id) == ([KIND], new)


@pytest.mark.parametrize("is_guarded", [True, False])
def test_what_enqueue_many_commits_late_is_found_by_the_next_search(
    unvacuumed, monkeypatch, is_guarded
):
    """It sends no wake-up. The search still passes over what had left before."""
    _, fronts = unvacuumed
    monkeypatch.setattr(fronts.cutoffs[KIND], "_margin", timedelta(0))
    if not is_guarded:
        monkeypatch.setattr(Fronts, "_include_late_commits", lambda _: None)

    def search():
        return elsewhere(lambda: list(fronts.due([KIND])))

    assert search() == []
    with transaction.atomic():
        local.enqueue_many([{}] * 3)
        assert search() == search() == []
    assert search() == [KIND] * is_guarded
    assert futile_visits(lambda: fronts.due([KIND])) == 0


def test_a_late_commit_is_found_by_its_wake_up_and_by_the_next_full_search(unvacuumed):
    known, fronts = unvacuumed
    late = accept(publish=False)
    Operation.objects.filter(pk=late).update(due_at=LONG_AGO)
    assert (known.has_more(), fronts.due([KIND])) == (False, {})
    fronts.cutoffs[KIND]._next_full_search = 0
    assert fronts.due([KIND]).keys() == fronts.due([KIND]).keys() == {KIND}
    known.add(reading.named(late, KIND))
    assert pull(KIND, known).id == late
