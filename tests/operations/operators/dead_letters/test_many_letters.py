"""Large tables. ``tests.bench.admin_pages`` times the same pages."""

import re

import pytest
from django.contrib.auth.models import User
from django.db import connection
from django.test.utils import CaptureQueriesContext

from operations.operators.bulk_actions import progress
from operations.operators.bulk_actions.runs import Pace
from tests.bench import admin_pages
from tests.lab.accepting import owner
from tests.operations.operators.dead_letters.dead import advance, many_dead_letters
from tests.operations.operators.dead_letters.runs import start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]


@pytest.mark.release
@pytest.mark.new_database
def test_no_page_runs_a_query_per_row(client, monkeypatch):
    """The smallest list, that of the dead letters, has a hundred rows."""
    monkeypatch.setattr("operations.admin.call_states.COUNT_TIME", 120_000)
    monkeypatch.setattr("operations.operators.tasks.finding.WINDOWS", (50_000, 50_000))
    admin_pages.load(5_000)
    client.force_login(User.objects.create_superuser("root"))
    for page in admin_pages.pages(5_000):
        # Each filter alone is enough, and a GET of ``URL#action`` only repeats the list.
        if re.search(r"state=\w+&\w|#", page):
            continue
        with CaptureQueriesContext(connection) as queries:
            assert client.get(f"/admin/operations/{page}").status_code == 200, page
        most = 120 if page.startswith("overview") else 55 if re.search("q=|period", page) else 44
        if page == "kindcontrol/":  # it counts the backlog in a transaction of its own
            most = 45
        assert len(queries) <= most, page


def test_a_large_run_is_collected_in_bounded_steps(monkeypatch):
    monkeypatch.setattr(progress, "COLLECTED_AT_ONCE", 100)
    many_dead_letters(250, owner())
    run = start(pace=Pace())
    assert [advance(run).total for _ in range(4)] == [100, 200, 250, 250]
    assert 0 < run.in_progress <= run.canary
