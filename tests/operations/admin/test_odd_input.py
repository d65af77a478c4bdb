"""Texts that PostgreSQL refuses: in every address of the admin, and in every field to fill in."""

import re
from html import unescape
from typing import Any

import pytest
from django.apps import apps
from django.contrib import admin
from django.test import Client

from locks import Lease
from operations.models import ApiToken, AuditEntry, ReplayRun
from tests.lab.accepting import accept, owner
from tests.lab.services import ValkeyServer
from tests.operations.operators.dead_letters.dead import dead_letter, die
from tests.operations.operators.dead_letters.runs import start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

OPERATIONS = "/admin/operations"
#: What a page says of a text with NUL, and of one that is too long.
REFUSED = re.compile(
    r"Null characters are not allowed|Ensure this (value|field) has (at most|no more)"
)


def test_an_address_with_nul_is_refused(chief: Client) -> None:
    """As a filter of each list, and as the key of each row."""
    for model in filter(admin.site.is_registered, apps.get_models()):
        rows = f"/admin/{model._meta.app_label}/{model._meta.model_name}/"
        for part in ("?q=a%00b", "?kind=a%00b", "?state=%00", "a%00b/change/"):
            answer = chief.get(rows + part)
            assert (answer.status_code, "character NUL" in answer.text) == (400, True), rows + part


def test_a_text_that_cannot_be_stored_is_refused_by_its_field(
    chief: Client, locks: ValkeyServer
) -> None:
    """NUL, and a text that is too long. Nothing is changed."""
    run, letter = start(), dead_letter(label="x")  # so no decision waits for the dead letter
    undo = die(
        accept("scripted.split.compensate", publish=False, operation=letter.pk),
        "scripted.split.compensate",
    )
    lease = Lease("r", ttl=60, owner="somebody")
    lease.acquire()
    chief.get(f"{OPERATIONS}/lettergroup/")
    care = {"canary": 0, "rate": 1, "failure_limit": 1}
    edited = {"script": '["ok"]', "number": "0", "decision-reason": "x"}
    pages: list[tuple[str, str, dict[str, Any]]] = [
        (f"{OPERATIONS}/kindcontrol/scripted.local/change/", "reason", {"rate": "5"}),
        (f"{OPERATIONS}/lettergroup/{letter.signature}/change/", "note", {}),
        (f"{OPERATIONS}/deadletter/decide/?action=discard&id={letter.pk}", "reason", care),
        (f"{OPERATIONS}/deadletter/{letter.pk}/edit/", "decision-reason", edited),
        (f"{OPERATIONS}/deadletter/{letter.pk}/edit/", "label", edited),
        (f"{OPERATIONS}/deadletter/{undo.pk}/edit/", "done_by_hand", {"decision-reason": "x"}),
        (f"{OPERATIONS}/ownerquota/add/", "reason", {"owner": owner(), "kind": "scripted.local"}),
        (f"{OPERATIONS}/apitoken/add/", "name", {"user": owner(), "days": 1}),
        ("/admin/locks/leaserow/", "reason", {"key": "r", "owner": "somebody"}),
        *(
            (f"{OPERATIONS}/replayrun/{run.pk}/change/", "reason", {"action": action})
            for action in ("pause", "resume", "rate", "cancel")
        ),
    ]
    before = AuditEntry.objects.count()
    for page, field, others in pages:
        for odd in ("a\x00b", "x" * 6_000):
            answer = chief.post(page, {**others, field: odd}, follow=True)
            assert answer.status_code == 200, (page, field)
            assert REFUSED.search(unescape(answer.text)), (page, field, odd[:5])
    assert AuditEntry.objects.count() == before
    assert not ApiToken.objects.exists()
    assert ReplayRun.objects.get().state == "running"
    lease.renew()


def test_json_that_cannot_be_stored_is_refused_by_its_field(chief: Client) -> None:
    """In a payload, where a text may also stand in a list."""
    page = f"{OPERATIONS}/deadletter/{dead_letter().pk}/edit/"
    form = {"script": '["ok"]', "number": "0", "decision-reason": "x"}
    assert 'name="decision-shown"' in chief.post(page, {**form, "extra": '["é"]'}).text
    for odd in (r'"\u0000"', r'["\u0000"]', r'"\ud800"', "[NaN]", "9" * 5_000, "[" * 100_000):
        answer = chief.post(page, {**form, "extra": odd})
        assert answer.status_code == 200, odd[:10]
        assert 'id="id_extra_error"' in answer.text, odd[:10]
        assert odd in unescape(answer.text), odd[:10]
