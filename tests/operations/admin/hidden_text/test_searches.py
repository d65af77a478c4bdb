"""Without ``view_sensitive`` a whole value is found, and no answer depends on a part of a text."""

import re
from urllib.parse import urlencode

import pytest
from django.db.models.functions import Now

from locks import Lease
from locks.leases.held_leases import held_leases
from locks.models import InvalidationRecord
from operations import operation, testing
from operations.models import DeadLetter, Operation, ReplayRun
from operations.operators.bulk_actions import letter_filter, runs
from operations.store.controls import audit
from tests.operations.admin.call_pages import LIST, found
from tests.operations.operators.dead_letters.pages import CARE, GROUPS, LETTERS, read

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]
AUDIT = "/admin/operations/auditentry/"
INVALIDATIONS = "/admin/locks/invalidationrecord/"
VIEW = ("operation", "deadletter", "lettergroup", "auditentry", "invalidationrecord", "replayrun")
VIEWER = [f"view_{model}" for model in VIEW]
AUTHOR = audit.Author("chief", None)
#: Each list, with a parameter and a text in which the beginning of a secret is tried.
SEARCHES = [
    (LIST, "q", 'link="{}…'),
    (LIST, "q", 'order=7, link="{}…'),
    (LIST, "q", "Cannot open {}"),
    (LIST, "q", "ValueError: Cannot open {}…"),
    (LETTERS, "q", "{}"),
    (LETTERS, "q", 'link="{}…'),
    (LETTERS, "q", "ValueError: Cannot open {}"),
    (LETTERS, "text", "{}"),
    (LETTERS, "error", "{}"),
    (GROUPS, "q", "{}"),
    (GROUPS, "q", "ValueError: Cannot open {}"),
    (AUDIT, "q", "link {}"),
    (AUDIT, "q", "login:{}"),
    (INVALIDATIONS, "q", "{}"),
    (INVALIDATIONS, "key__startswith", "link:{}"),
]


@pytest.fixture
def call(task, database, locks):
    @task()
    def confirm(order, link, to):
        raise ValueError(f"Cannot open {link}")

    confirm.delay(7, "cq3x7k5b1e0d", ["ann@example.com"])
    testing.drain(raise_errors=False)
    return Operation.objects.get()


@pytest.mark.usefixtures("call")
def test_no_search_tells_the_right_beginning_of_a_text_from_a_wrong_one(staff):
    runs.start("replay", letter_filter.parse({"where": "link=cq3x7k5b1e0d"}), AUTHOR, "mended")
    audit.record(AUTHOR, "lease.release", "lease:login:cq3x7k5b1e0d", reason="stuck")
    InvalidationRecord.objects.create(key="link:cq3x7k5b1e0d", recorded_at=Now(), due_at=Now())

    def answer(client, address, name, text):
        response = client.get(f"{address}?{urlencode({name: text})}")
        return response.status_code, response.text.count("<tr")

    def telling(client):
        return [
            (address, name, text)
            for address, name, text in SEARCHES
            if answer(client, address, name, text.format("cq3x7k"))
            != answer(client, address, name, text.format("cq3x7m"))
        ]

    assert telling(staff(*VIEWER)) == []
    assert telling(staff(*VIEWER, "view_sensitive")) == SEARCHES


def test_a_whole_value_a_type_and_a_copied_line_are_found(staff, call):
    viewer = staff(*VIEWER)
    whole = "ann@example.com", 'to=["ann@example.com"]', "link=cq3x7k5b1e0d"
    for text in (*whole, "order=7, link=[hidden]", "ValueError", "ValueError: [hidden]"):
        assert found(viewer, q=text) == {call.pk}, text
        assert "1 match." in read(viewer, f"{LETTERS}?{urlencode({'q': text})}"), text
    assert found(viewer, where="link=cq3x7k5b1e0d") == {call.pk}
    assert "shop.mail" in read(viewer, f"{GROUPS}?q=ValueError")


@pytest.mark.usefixtures("call")
def test_an_action_refuses_a_filter_by_a_message_and_keeps_one_by_a_value(staff):
    client = staff(*VIEWER, "replay_deadletter")
    for query in ("text=Cannot", "error=Cannot"):
        response = client.post(f"{LETTERS}decide/?action=replay&{query}", CARE)
        assert (response.status_code, ReplayRun.objects.count()) == (400, 0)
        assert "needs the permission view_sensitive" in response.text
    client.post(f"{LETTERS}decide/?action=replay&where=link=cq3x7k5b1e0d", CARE)
    run = ReplayRun.objects.get()
    assert (run.filter, run.total) == ({"where": "link=cq3x7k5b1e0d"}, DeadLetter.objects.count())


def field_of(page, name):
    return re.search(rf'name="{name}" value="([^"]*)"', page)[1]


def test_a_signal_and_a_release_work_although_their_names_are_hidden(staff):
    @operation("shop.invite", atomic=False)
    def invite(claim, guest: str) -> None:
        claim.wait_for(f"answer of {guest}", 3600)

    address = f"{LIST}{invite.enqueue('ann@example.com').id}/signal/"
    testing.drain()
    client = staff("view_operation", "signal_operation", "view_leaserow", "delete_leaserow")
    data = {"name": field_of(read(client, address), "name"), "value": "true", "reason": "by phone"}
    assert "The signal answer of [hidden] was sent." in client.post(address, data, follow=True).text
    testing.drain()
    assert Operation.objects.get().state == "done"

    Lease("login:ann@example.com", ttl=600, fenced=False).acquire()
    page = read(client, address := "/admin/locks/leaserow/")
    data = {name: field_of(page, name) for name in ("key", "owner")} | {"reason": "stuck"}
    assert "Released login:[hidden]." in client.post(address, data, follow=True).text
    assert held_leases() == []
