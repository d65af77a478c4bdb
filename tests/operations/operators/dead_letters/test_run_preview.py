"""What people are told before they start a run: on its page, at the command line and in the API."""

import json
from datetime import timedelta
from io import StringIO

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client

from operations.http import tokens
from operations.operators.bulk_actions import run_preview
from operations.store.controls import kind_controls
from tests.lab.accepting import operator, owner
from tests.operations.operators.dead_letters.dead import KIND, many_dead_letters
from tests.operations.operators.dead_letters.pages import LETTERS, read

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

COUNTED = 1_000
PAUSED = f"The task {KIND} is paused. Resume it first."


@pytest.fixture(autouse=True)
def _counts_less(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_preview, "COUNTED", COUNTED)


def dry_run(*options: str) -> str:
    out = StringIO()
    call_command("sekali", "dead-letters", "replay", "--all", "--dry-run", *options, stdout=out)
    return out.getvalue()


def answer_of_the_api() -> dict[str, object]:
    user = User.objects.create_superuser("root")
    token = tokens.issue(user, "test", timedelta(hours=1))
    client = Client(headers={"Authorization": f"Bearer {token}"})
    answer = client.get("/api/v1/ops/replay-runs/preview?action=replay")
    assert answer.status_code == 200, answer.content
    return dict(answer.json())


@pytest.mark.new_database
def test_the_preview_says_that_more_match_than_it_counts(admin: Client) -> None:
    """Also of each kind there are more."""
    many_dead_letters(COUNTED + 1, owner())
    page = read(admin, f"{LETTERS}decide/?action=replay")
    assert "<strong>more than 1,000</strong>" in page
    assert f"<dd>at least {COUNTED}</dd>" in page
    assert f"more than 1,000 match: at least {COUNTED} {KIND}\n" in dry_run()
    for answer in (json.loads(dry_run("--json")), answer_of_the_api()):
        assert (answer["count"], answer["more"]) == (COUNTED, True)


@pytest.mark.release
@pytest.mark.new_database
def test_the_preview_of_as_many_as_it_counts_is_exact(admin: Client) -> None:
    """There are no more."""
    many_dead_letters(COUNTED, owner())
    assert f"<strong>{COUNTED}</strong>" in read(admin, f"{LETTERS}decide/?action=replay")
    assert f"{COUNTED} match: {COUNTED} {KIND}\n" in dry_run()
    assert answer_of_the_api()["more"] is False


def test_the_preview_says_what_would_pause_the_run(admin: Client) -> None:
    """Letters of a paused kind are not skipped."""
    many_dead_letters(3, owner())
    kind_controls.change(KIND, operator(), "a test", paused=True)
    page = read(admin, f"{LETTERS}decide/?action=replay")
    assert f"<strong>3 would pause the bulk action:</strong> The task {KIND} is paused." in page
    assert f"3 would pause the run: {PAUSED}\n" in dry_run()
    answer = answer_of_the_api()
    assert (answer["held"], answer["skipped"]) == ({PAUSED: 3}, {})
