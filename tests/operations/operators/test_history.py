"""The history of an operation."""

import pytest
from django.contrib.auth.models import User
from django.test import Client
from pytest_django import Settings

from locks.models import InvalidationRecord
from operations.engine.attempts.executor import execute
from operations.models import Operation
from operations.operators.dead_letters import review
from operations.operators.diagnostics.figures.history import history
from operations.store.accepting import acceptance
from operations.store.ending import deferral
from operations.store.ending.ending_types import Defer
from tests.lab.accepting import accept, operator, owner
from tests.lab.services import ValkeyServer
from tests.operations.operators.dead_letters.dead import KIND, dead_letter, failure, succeed
from tests.operations.store.steps import claim

pytestmark = pytest.mark.usefixtures("database")


def test_it_tells_everything_in_order() -> None:
    """On the page of the operation and on that of its dead letter, with escaped texts."""
    letter = dead_letter(how=failure(message="<b>no answer</b>"))
    assert review.replay(letter, by=operator("ada"), reason="mended")
    assert letter.operation_id is not None
    succeed(letter.operation_id)
    events = history(Operation.objects.get())
    assert [event.what for event in events] == [
        "accepted",
        "ready for a worker",
        "attempt began",
        "attempt ended: dead",
        "dead letter",
        "replayed",
        "ready for a worker",
        "attempt began",
        "attempt ended: done",
        "now done",
    ]
    assert events[3].details["message"] == "<b>no answer</b>"
    client = Client()
    client.force_login(User.objects.create_superuser("root"))
    for page in (f"operation/{letter.operation_id}", f"deadletter/{letter.pk}"):
        text = client.get(f"/admin/operations/{page}/change/").content.decode()
        assert "<span>by</span> ada" in text
        assert "<span>reason</span> mended" in text
        assert "<b>no answer" not in text


def test_it_tells_why_an_operation_waits_and_how_often_it_was_requested() -> None:
    """``tests/operations/operators/controls/test_waiting.py`` has all that it may wait for."""
    id = accept(publish=False, key="again")
    acceptance.find_by_key(owner=owner(), kind=KIND, key="again")
    deferral.defer(claim(id).row, Defer(60, "The supplier is recovering.", began=False))
    events = history(Operation.objects.get())
    assert [event.what for event in events] == [
        "accepted",
        "last repeated request",
        "now pending",
        "it waits: its next attempt is not due yet",
    ]
    assert events[1].details == {"repeated_requests": 1}
    assert events[2].details["why"] == "The supplier is recovering."


def test_the_page_leads_to_logs_and_errors_if_the_settings_say_where(settings: Settings) -> None:
    """With the id in the address."""
    letter = dead_letter()
    client = Client()
    client.force_login(User.objects.create_superuser("root"))
    page = f"/admin/operations/operation/{letter.operation_id}/change/"
    assert "Logs" not in client.get(page).content.decode()
    settings.SEKALI_LOGS_URL = "https://logs.test/?q={operation_id}&r={request_id}"
    text = client.get(page).content.decode()
    assert f'href="https://logs.test/?q={letter.operation_id}&amp;r=test"' in text
    assert "Errors" not in text


def test_it_tells_which_cached_values_are_still_to_be_deleted(locks: ValkeyServer) -> None:
    """Until the cache has answered."""
    id = accept("scripted.cached", publish=False, label="a")
    execute(id, "scripted.cached", process="test:1")
    operation = Operation.objects.get(pk=id)
    what = "the cache still has to delete"
    (event,) = [event for event in history(operation) if event.what == what]
    assert event.details == {"keys": "scripted-counter@1:a"}
    InvalidationRecord.objects.all().delete()  # as the dispatcher does when the cache has answered
    assert what not in [event.what for event in history(operation)]
