"""Pauses of patterns and queues, for operations. ``celery_tasks`` has those of routed calls."""

import io
import json
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.db.models.functions import Now

from operations import operation
from operations.controls import kind_controls, pauses
from operations.models import AuditEntry, KindControl, Operation
from operations.states import claims, rates
from tests.lab.accepting import operator
from tests.operations.admin.conftest import chief, staff

__all__ = ["chief", "staff"]

pytestmark = pytest.mark.usefixtures("database", "broker", "own_kinds")
PAGE = "/admin/operations/kindcontrol/pause/"


def kinds(*arguments):
    call_command("kinds", *arguments, stdout=(output := io.StringIO()))
    return output.getvalue()


def starts(handle):
    row = Operation.objects.get(pk=handle.id)
    return claims.claim(row.pk, row.kind, claimed_by="test", fifo=False) is not None


def time_passes():
    KindControl.objects.exclude(paused_until=None).update(paused_until=Now())
    pauses.end_due()


def paused():
    return set(KindControl.objects.filter(paused=True).values_list("kind", flat=True))


@pytest.fixture
def shop(own_kinds):
    names = {"shop.mail.invoice": "mail", "shop.mail.news": "mail", "shop.ship": "other"}
    return [operation(name, queue=queue)(lambda: None) for name, queue in names.items()]


@pytest.mark.parametrize("which", ["shop.mail.*", "--queue=mail"])
@pytest.mark.parametrize("use_tz", [True, False])
def test_it_ends_by_itself_at_one_rate_for_all(shop, which, settings, use_tz):
    settings.USE_TZ = use_tz
    invoice, news, ship = shop
    kind_controls.change("shop.mail.news", operator(), "as usual", rate=50)
    for _ in range(2):
        said = kinds("pause", which, "--for=1h", "--resume-rate=0.001", "--reason=It is down")
    assert "paused until" in said
    first, second = invoice.enqueue(), news.enqueue()
    pauses.end_due()
    assert [starts(each) for each in (first, second, ship.enqueue())] == [False, False, True]

    time_passes()
    assert paused() == set()
    assert [starts(first), starts(second)] == [True, False]
    assert rates.held([news.kind])
    pauses.lift_rates()
    assert "until what has piled up has started" in kinds("list")

    second.cancel()
    later = invoice.enqueue()
    pauses.lift_rates()
    assert starts(later)
    assert dict(KindControl.objects.exclude(rate=None).values_list("kind", "rate")) == {
        "shop.mail.news": 50
    }
    entries = AuditEntry.objects.filter(subject="shop.mail.invoice").order_by("pk")
    assert (entries[0].reason, entries[0].after["resume_rate"]) == ("It is down", 0.001)
    assert [entry.author_name for entry in entries][2:] == ["Sekali"] * 2


def test_a_lower_limit_stays_and_a_new_one_replaces_the_rate(shop):
    kind_controls.change("shop.mail.news", operator(), "as usual", rate=1)
    kinds("pause", "shop.mail.*", "--resume-rate=10", "--reason=r")
    shop[0].enqueue()
    shown = json.loads(kinds("resume", "shop.mail.*", "--reason=r", "--json"))
    assert [(each["paused"], each["rate"]) for each in shown] == [(False, 10), (False, 1)]
    kinds("limit", "shop.mail.invoice", "--rate=3", "--reason=r")
    Operation.objects.all().delete()
    pauses.lift_rates()
    assert KindControl.objects.get(kind="shop.mail.invoice").rate == 3


@pytest.mark.parametrize("which", ["shop.mail.*", "--queue=mail"])
def test_it_does_not_end_a_longer_pause_of_one_kind(shop, which):
    kinds("pause", "shop.mail.news", "--reason=It has a bug")
    kinds("pause", which, "--for=1h", "--reason=It is down")
    time_passes()
    assert paused() == {"shop.mail.news"}
    kinds("pause", "shop.mail.news", "--for=5min", "--reason=The fix is on its way")
    time_passes()
    assert paused() == set()


def test_a_pause_without_an_end_replaces_one_that_has(shop):
    kinds("pause", "shop.ship", "--for=1h", "--reason=r")
    kind_controls.change("shop.ship", operator(), "It takes longer", paused=True)
    time_passes()
    assert paused() == {"shop.ship"}


def test_the_pause_does_not_count_as_deferral(shop):
    shop[0].enqueue()
    kinds("pause", "--queue=mail", "--for=1h", "--reason=r")
    Operation.objects.update(deferred_since=Now() - timedelta(days=9))
    time_passes()
    assert Operation.objects.get().deferred_since is None


@pytest.mark.parametrize(
    ("typed", "field", "option"),
    [
        ({"kinds": "shop.ship shop.mial.*"}, "kinds", "shop.mial"),
        ({"queue": "mial"}, "queue", "--queue.*Did you mean 'mail'"),
        ({"kinds": "shop.*", "queue": "mail"}, "queue", "--queue"),
        ({"kinds": "shop.*", "length": "soon"}, "length", "--for"),
        ({"kinds": "shop.*", "length": "0"}, "length", "--for"),
        ({"kinds": "shop.*", "length": "9" * 30 + " days"}, "length", "--for"),
        ({"kinds": "shop.*", "resume_rate": "0"}, "resume_rate", "--resume-rate"),
        ({"kinds": "shop.*", "resume_rate": "nan"}, "resume_rate", "--resume-rate"),
        ({"kinds": "shop.*", "reason": " "}, "reason", "--reason"),
    ],
)
def test_bad_input_names_its_field_and_changes_nothing(shop, chief, typed, field, option):
    typed = {"reason": "r", **typed}
    assert field in chief.post(PAGE, typed).context["form"].errors
    flags = {"length": "for", "resume_rate": "resume-rate"}
    arguments = typed.pop("kinds", "").split()
    with pytest.raises(CommandError, match=option):
        kinds("pause", *arguments, *(f"--{flags.get(n, n)}={text}" for n, text in typed.items()))
    assert (paused(), AuditEntry.objects.count()) == (set(), 0)


def test_the_page_needs_the_permission_to_control(shop, staff):
    typed = {"queue": "mail", "length": "1 h", "reason": "It is down"}
    viewer = staff("view_kindcontrol")
    assert viewer.get(PAGE).status_code == viewer.post(PAGE, typed).status_code == 403
    assert "is missing" in AuditEntry.objects.get().reason
    allowed = staff("change_kindcontrol")
    assert "Paused until" in allowed.post(PAGE, typed, follow=True).text
    assert paused() == {"queue mail", "shop.mail.invoice", "shop.mail.news"}
    row = KindControl.objects.get(kind="queue mail")
    assert allowed.post(PAGE.replace("pause", f"{row.pk}/change")).status_code == 302
    allowed.post(PAGE, {"queue": "mail", "reason": "It is back", "resume": ""})
    assert paused() == set()
