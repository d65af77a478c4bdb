"""The page Services and ``manage.py sekali services``: seeing a circuit breaker, and closing it."""

import re
from html import unescape
from io import StringIO
from urllib.parse import urljoin

import pytest
from django.core.management import CommandError, call_command

from operations import Dependency, operation
from operations.admin.audit_text import sentence
from operations.dependencies import dependency
from operations.models import AuditEntry
from tests.lab.closed_port import CLOSED_PORT
from tests.operations.dependencies.breaker_calls import PATIENT, fail, succeed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]

NAME = "<b>post & parcel"
PAGE = "/admin/operations/service/"
CLOSE = f"{PAGE}close/?name=%3Cb%3Epost%20%26%20parcel"


@pytest.fixture
def courier(locks, monkeypatch):
    monkeypatch.setattr(dependency, "_registered", {})
    courier = Dependency(NAME, connect_timeout=1, total_timeout=2, breaker=PATIENT)
    fail(courier, 5)
    with locks.client() as client:
        client.hincrby(f"sekali:dependency:{NAME}", "opened_at", -3 * 3600_000)
    return courier


@pytest.fixture
def waiting(courier):
    @operation("shop.label", dependencies=[NAME])
    def label(): ...

    return label.enqueue()


def command(*arguments):
    call_command("sekali", "services", *arguments, stdout=(out := StringIO()))
    return out.getvalue()


@pytest.mark.quick
def test_an_operator_sees_a_breaker_and_closes_it(courier, waiting, staff):
    operator = staff("view_operation", "change_kindcontrol")
    page = operator.get(PAGE).text
    assert NAME not in page
    assert re.search(r"(?s)post &amp; parcel.*>open<.*>3 h[^<]* ago<.*>in \d", page)
    calls = re.search(r'href="([^"]+)">1 of shop.label', page)[1]
    assert str(waiting.id) in operator.get(urljoin(PAGE, unescape(calls))).text
    assert CLOSE in page

    assert "required" in operator.post(CLOSE, {"reason": " "}).text
    assert not succeed(courier)
    page = operator.post(CLOSE, {"reason": "It is back."}, follow=True).text
    assert CLOSE not in page
    assert succeed(courier)
    assert "is not open" in operator.post(CLOSE, {"reason": "Again."}, follow=True).text
    assert f"closed the circuit breaker of service {NAME}." in sentence(AuditEntry.objects.get())


def test_closing_needs_the_permission_to_pause(courier, staff):
    viewer = staff("view_operation")
    assert CLOSE not in viewer.get(PAGE).text
    assert viewer.get(CLOSE).status_code == viewer.post(CLOSE, {"reason": "x"}).status_code == 403
    assert not succeed(courier)
    assert "was not allowed to close" in sentence(AuditEntry.objects.get())
    assert staff().get(PAGE).status_code == 403
    assert viewer.post(f"{PAGE}close/?name=post").status_code == 404


def test_the_command_does_the_same(courier, waiting):
    assert re.search(
        "open, next trial .* opened 3 h.* sekali calls list shop.label", command("list")
    )
    for name, reason, error in (("post", "x", "No service"), (NAME, " ", "needs a reason")):
        with pytest.raises(CommandError, match=error):
            command("close", name, "--reason", reason)
    assert not succeed(courier)
    assert command("close", NAME, "--reason", "It is back.").startswith("Closed")
    assert succeed(courier)
    assert AuditEntry.objects.get().reason == "It is back."


def test_an_outage_of_the_lease_server_is_explained(courier, chief, settings):
    settings.SEKALI_LOCKS_URL = f"redis://127.0.0.1:{CLOSED_PORT}/0"
    page = chief.post(CLOSE, {"reason": "x"}, follow=True).text
    assert "may still be open" in page
    assert "does not respond" in page
    with pytest.raises(CommandError, match="does not respond"):
        command("close", NAME, "--reason", "x")
    assert not AuditEntry.objects.exists()


def test_the_page_that_closes_a_breaker_is_guarded_like_the_others(courier, chief):
    assert chief.get(CLOSE).status_code == 200
    assert chief.get(f"{CLOSE}%00").status_code == 400
