"""The pages on which people start a run, and follow it."""

import re
from datetime import timedelta
from urllib.parse import quote

import pytest
from django.contrib.auth.models import Permission, User
from django.db import connection
from django.db.models.functions import Now
from django.test import Client
from django.test.utils import CaptureQueriesContext
from pytest_django import Settings

from operations.models import AuditEntry, DeadLetter, IdempotencyRecord, Operation, ReplayRun
from tests.lab.accepting import accept, owner
from tests.lab.staff import Login
from tests.operations.operators.dead_letters.dead import (
    advance,
    dead_letter,
    die,
    failure,
    many_dead_letters,
    succeed,
)
from tests.operations.operators.dead_letters.pages import CARE, GROUPS, LETTERS, RUNS, read
from tests.operations.store.steps import claim

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def link(page: str, part: str) -> str:
    """The address of the first link that contains this."""
    found = re.search(rf'href="([^"]*{re.escape(part)}[^"]*)"', page)
    assert found is not None, part
    return found[1].replace("&amp;", "&")


def test_after_a_decision_about_one_letter_the_filtered_list_goes_on(admin: Client) -> None:
    """Each page on the way leads back to it."""
    letter = dead_letter(how=failure(message="no answer"))
    listed = f"{LETTERS}?kind=scripted.local&text=no+answer"
    address = link(read(admin, listed), f"{LETTERS}{letter.pk}/change/")
    page = read(admin, address)
    assert link(page, f"{LETTERS}?") == listed
    for action in ("action=replay", f"{letter.pk}/edit/"):
        assert link(read(admin, link(page, action)), f"{LETTERS}?") == listed
    answer = admin.post(link(page, "action=replay"), CARE)
    run = answer.headers["Location"]
    assert link(read(admin, run), f"{LETTERS}?kind") == listed
    assert admin.post(run, {"action": "pause"}).headers["Location"] == run


def test_a_run_tells_why_letters_have_not_succeeded(admin: Client) -> None:
    """By cause, with an example that can be looked at: the new dead letter, not the old one."""
    again = [dead_letter() for _ in range(3)]
    expired = dead_letter()
    IdempotencyRecord.objects.filter(operation=expired.operation_id).update(
        expires_at=Now() - timedelta(seconds=1)
    )
    admin.post(f"{LETTERS}decide/?action=replay", CARE)
    run = ReplayRun.objects.get()
    advance(run, 2)
    odd = "<b>other\u202e"
    for letter in again:
        assert letter.operation_id is not None
        new = die(letter.operation_id, how=failure("c" * 64, odd))
    advance(run)
    page = read(admin, f"{RUNS}{run.pk}/change/")
    results = page.partition('id="results"')[2].partition("</table>")[0]
    assert results.index("Dead again") < results.index("Skipped")
    assert re.findall(r'class="number">(\d+)<', results) == ["3", "1"]
    assert "RuntimeError: &lt;b&gt;other\\u202e" in results
    assert f"{LETTERS}{new.pk}/change/" in results
    assert f"{GROUPS}{'c' * 64}/change/" in results
    assert "The idempotency key has expired" in results


def test_the_time_left_is_estimated_from_the_speed_since_the_last_resume(admin: Client) -> None:
    """However long the run was paused."""
    many_dead_letters(100, owner())
    admin.post(f"{LETTERS}decide/?action=replay", {**CARE, "canary": 10})
    run = ReplayRun.objects.get()
    page = f"{RUNS}{run.pk}/change/"

    def let_ten_succeed() -> None:
        for id in list(Operation.objects.filter(state="pending").values_list("pk", flat=True)):
            succeed(id)
        advance(run)

    advance(run, 2)
    let_ten_succeed()
    assert " left" in read(admin, page)
    admin.post(page, {"action": "pause"})
    ReplayRun.objects.update(starts_at=Now() - timedelta(days=1))
    assert " left" not in read(admin, page)
    admin.post(page, {"action": "resume", "reason": "after a night"})
    run.created_at -= timedelta(days=1)  # advance() sets the start of the run to it
    advance(run)
    let_ten_succeed()
    shown = read(admin, page)
    assert re.search(r"about \d+ (s|min) left", shown), re.findall(r"about [^<]* left", shown)
    assert "after a night" in shown


def test_the_preview_looks_at_letters_of_all_ages(admin: Client) -> None:
    """The first thousand tell nothing about the others. It names who owns the operations."""
    many_dead_letters(1_000, owner("ada"))
    many_dead_letters(1_000, owner("bob"))
    IdempotencyRecord.objects.filter(owner_id=owner("bob")).update(
        expires_at=Now() - timedelta(seconds=1)
    )
    page = read(admin, f"{LETTERS}decide/?action=replay")
    assert "Of 200 of them" in page
    assert "ada (100), bob (100)" in page
    assert "100 would be skipped:" in page
    assert "<strong>2000</strong>" in page


def test_a_decision_names_the_cause_and_not_a_signature(admin: Client) -> None:
    """Before it is made, and after."""
    dead_letter(how=failure("d" * 64, "no answer"))
    read(admin, GROUPS)
    decide = f"{LETTERS}decide/?action=discard&group={'d' * 64}"
    run = admin.post(decide, CARE).headers["Location"]
    for address in (decide, run, f"{LETTERS}?group={'d' * 64}"):
        assert "RuntimeError: no answer" in read(admin, address), address


def test_a_payload_that_cannot_be_edited_is_told_before_anything_is_typed(admin: Client) -> None:
    """With what to do instead."""
    id = accept("scripted.split", publish=False)
    with claim(id, "scripted.split").fenced():
        pass
    Operation.objects.filter(pk=id).update(state="pending", claimed_by="")
    page = read(admin, f"{LETTERS}{die(id, 'scripted.split').pk}/edit/")
    assert "The call has had effects" in page
    assert "<textarea" not in page


def test_a_payload_of_a_quarter_megabyte_can_be_edited_and_looked_at(admin: Client) -> None:
    """In the form, in which each character takes six bytes."""
    letter = dead_letter(extra="é" * 128 * 1024)
    page = f"{LETTERS}{letter.pk}/edit/"
    form = {
        "script": '["ok"]',
        "extra": '"' + "è" * 128 * 1024 + '"',
        "number": "0",
        "decision-reason": "x",
    }
    digest = re.search(r'name="decision-shown" value="(\w+)"', admin.post(page, form).text)
    assert digest is not None
    assert admin.post(page, {**form, "decision-shown": digest[1]}).status_code == 302
    advance(ReplayRun.objects.get(), 2)
    assert Operation.objects.get().payload["extra"] == "è" * 128 * 1024
    assert "è" * 1_000 in read(admin, f"{LETTERS}{letter.pk}/change/")


def test_a_group_shows_all_about_its_newest_letter(
    admin: Client, staff: Login, settings: Settings
) -> None:
    """Payload, traceback, attempts and links, if one may see dead letters. Personal fields need
    a permission of their own.
    """
    settings.SEKALI_LOGS_URL = "https://logs.test/?q={operation_id}"
    dead_letter("scripted.personal", label="Grace Hopper")
    letter = dead_letter("scripted.personal", label="Ada Lovelace")
    DeadLetter.objects.filter(pk=letter.pk).update(traceback='  File "x", line 7, in f')
    page = f"{GROUPS}{'a' * 64}/change/"
    assert "Ada Lovelace" in read(admin, page)
    assert "line 7, in f" not in read(staff("view_lettergroup"), page)
    viewer = staff("view_lettergroup", "view_deadletter")
    with CaptureQueriesContext(connection) as queries:
        shown = read(viewer, page)
    assert len(queries) < 30
    for text in ("line 7, in f", 'state-dead">dead<', f"logs.test/?q={letter.operation_id}"):
        assert shown.count(text) == 1, text
    assert "Ada Lovelace" not in shown


def test_who_has_lost_every_permission_is_refused_and_logged(staff: Login) -> None:
    """On each page on which one decides."""
    letter = dead_letter()
    client = staff("view_deadletter", "replay_deadletter", "view_replayrun")
    decide = f"{LETTERS}decide/?action=replay&id={letter.pk}"
    run = client.post(decide, CARE).headers["Location"]
    User.objects.get(username__startswith="staff-").user_permissions.set(Permission.objects.none())
    for address in (decide, run, f"{GROUPS}{letter.signature}/change/"):
        assert client.post(address, CARE).status_code == 403, address
        assert client.get(address).status_code == 403, address
    refused = AuditEntry.objects.filter(reason__startswith="Refused")
    assert set(refused.values_list("action", "subject")) == {
        ("run.start", f"letters:id={letter.pk}"),
        ("run.change", f"run:{run.split('/')[-3]}"),
        ("group.change", f"group:{letter.signature}"),
    }


def test_a_letter_that_was_pruned_while_its_page_was_open(admin: Client) -> None:
    """Nothing is left to decide, and the page says so."""
    letter = dead_letter()
    decide = f"{LETTERS}decide/?action=replay&id={letter.pk}"
    assert "<form" in read(admin, decide)
    DeadLetter.objects.all().delete()
    IdempotencyRecord.objects.all().delete()
    Operation.objects.all().delete()
    assert "Nothing matches any more" in read(admin, decide)
    run = admin.post(decide, CARE).headers["Location"]
    assert advance(ReplayRun.objects.get(), 2).state == "done"
    assert "This replay has changed nothing." in read(admin, run)
    assert admin.get(f"{LETTERS}{letter.pk}/change/").status_code == 404


def test_an_odd_way_back_leads_nowhere_else(admin: Client) -> None:
    """It is only ever the query of the list."""
    letter = dead_letter()
    odd = quote('//evil.example/"><script>?kind=x')
    page = read(admin, f"{LETTERS}{letter.pk}/change/?list={odd}")
    assert "<script>?" not in page
    assert not re.search(r'href="(?:https?:)?//', page)
