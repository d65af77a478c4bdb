"""Pages agree with the findings, and lead from each finding to its button."""

from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations.models import Operation
from operations.store.controls import pauses
from tests.lab.accepting import accept, operator
from tests.operations.operators.dead_letters.dead import KIND, die
from tests.operations.operators.dead_letters.pages import read
from tests.operations.store.steps import claim

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "locks", "broker")]
ADMIN = "/admin/operations/"


@pytest.mark.parametrize("page", ["overview/", "kindcontrol/", f"kindcontrol/{KIND}/change/"])
def test_the_health_of_a_task_shows_its_finding(chief, page):
    claim(accept(KIND, publish=False))
    assert "state-over-time-limit" not in read(chief, ADMIN + page)
    Operation.objects.update(started_at=Now() - timedelta(days=1))
    assert "state-over-time-limit" in read(chief, ADMIN + page)


def test_a_finding_leads_to_its_button_instead_of_a_command(chief, staff):
    die(accept(KIND, publish=False))
    pauses.pause(operator(), "It has a bug", kinds=[KIND])
    page = read(chief, f"{ADMIN}overview/")
    assert f'href="../kindcontrol/pause/">{KIND} is paused' in page
    assert "then replay or discard." in page
    assert "manage.py sekali tasks" not in page
    assert "manage.py sekali dead-letters" not in page
    assert "kindcontrol/pause" not in read(staff("view_operation"), f"{ADMIN}overview/")
