"""Pauses of patterns and queues, for operations. ``celery_tasks`` has those of routed calls."""

import json
import math
import shlex
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from operations import operation
from operations.definitions import registry
from operations.models import AuditEntry, KindControl, Node, Operation, Pause
from operations.store.claiming import rates
from operations.store.controls import kind_controls, pauses
from operations.store.controls.pause_set import all_kinds, key_of
from tests.lab.accepting import operator
from tests.lab.data_migrations import convert
from tests.lab.staff import chief, staff
from tests.operations.operators.controls.pausing import PAGE, kinds, paused, starts, time_passes

__all__ = ["chief", "staff"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "broker", "own_kinds")]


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


def ending(name="shop.mail.invoice"):
    """The minutes for which a kind stays paused, and its rate afterwards. None if it is free."""
    row = KindControl.objects.get(kind=name)
    until = row.paused_until
    minutes = round((until - timezone.now()).total_seconds() / 60) if until else math.inf
    return (minutes, row.resume_rate) if row.paused else None


def pause_mail():
    return kinds("pause", "shop.mail.*", "--for=1h", "--resume-rate=10", "--reason=It is down")


@pytest.mark.parametrize("other", ["--all", "--queue=mail", "shop.mail.invoice", "shop.*"])
def test_another_pause_comes_and_goes_without_changing_it(shop, other):
    pause_mail()
    kinds("pause", other, "--for=5min", "--reason=A migration")
    assert ending() == (60, 10)
    kinds("pause", other, "--reason=It takes longer")
    assert ending() == (math.inf, 10)
    said = kinds("resume", other, "--reason=It is done")
    assert ending() == (60, 10)
    assert "The pause of shop.mail.* holds shop.mail.invoice" in said
    assert "(60 min from now), then at most 10/s. Reason: It is down" in said
    assert paused() == {"shop.mail.invoice", "shop.mail.news"}


def test_a_name_without_a_pause_is_freed_from_all(shop):
    pause_mail()
    kinds("pause", "--all", "--reason=A migration")
    kinds("pause", "shop.ship", "--reason=It has a bug")
    shown = json.loads(kinds("resume", "shop.mail.news", "shop.ship", "--reason=r", "--json"))
    assert [(each["paused_by"], each["rate"]) for each in shown] == [([], 10), (["--all"], None)]
    assert ending() == (math.inf, 10)


def test_pausing_again_changes_the_end_and_keeps_the_rate(shop):
    pause_mail()
    kinds("pause", "shop.mail.*", "--for=600", "--reason=r")
    assert ending() == (10, 10)
    kinds("pause", "shop.mail.*", "--for=2h", "--resume-rate=none", "--reason=r")
    assert (ending(), Pause.objects.count()) == ((120, None), 1)


@pytest.mark.parametrize("is_over_first", [True, False])
def test_its_rate_outlasts_another_pause(shop, is_over_first):
    pause_mail()
    shop[0].enqueue()
    if is_over_first:
        time_passes()
    kinds("pause", "--all", "--reason=A migration")
    time_passes()
    pauses.lift_rates()
    kinds("resume", "--all", "--reason=It is done")
    pauses.lift_rates()
    assert kind_controls.held_kinds() == {"shop.mail.invoice": kind_controls.Control(rate=10)}
    Operation.objects.all().delete()
    pauses.lift_rates()
    assert (kind_controls.held_kinds(), Pause.objects.count()) == ({}, 0)


def migrate_pause_without_row(patterns, minutes, rate=None, freed=""):
    """Write only the controls, as release 0.7 did, and migrate."""
    names = all_kinds() if patterns == ["--all"] else pauses.matching(patterns)
    kind_controls.create_missing_rows()
    KindControl.objects.filter(kind__in=names).exclude(kind=freed).update(
        paused=True,
        paused_until=minutes and timezone.now() + timedelta(minutes=minutes),
        resume_rate=rate,
        pause_name=key_of(names if patterns == ["--all"] else patterns),
    )
    convert("0093_rows_for_pauses")


@pytest.mark.parametrize("made_as", ["shop.mail.*", "shop.mail.invoice", "--all"])
def test_a_pause_of_an_earlier_release_becomes_a_row(shop, made_as):
    kinds("pause", "shop.*", "--for=5min", "--reason=A migration")
    migrate_pause_without_row([made_as], 60, rate=10)
    assert Pause.objects.count() == 2
    kinds("resume", "shop.*", "--reason=It is done")
    assert ending() == (60, 10)
    kinds("pause", "shop.m*", "--for=30min", "--reason=r")
    kinds("resume", made_as, "--reason=It is back")
    assert ending() == (30, 10)


def test_a_resume_of_an_earlier_release_is_kept(shop):
    pause_mail()
    shop[0].enqueue()
    resumed = {"paused": False, "paused_until": None, "resumed_at": Now(), "rate": 10}
    KindControl.objects.filter(kind="shop.mail.invoice").update(**resumed, resume_rate=10)
    convert("0093_rows_for_pauses")
    kinds("pause", "shop.ship", "--reason=r")
    pauses.lift_rates()
    assert (ending(), ending("shop.mail.news")) == (None, (60, 10))
    assert kind_controls.held_kinds()["shop.mail.invoice"].rate == 10
    Pause.objects.all().delete()  # as if that release had made the pause too
    convert("0093_rows_for_pauses")
    Operation.objects.all().delete()
    pauses.lift_rates()
    assert set(kind_controls.held_kinds()) == {"shop.mail.news", "shop.ship"}


@pytest.mark.parametrize("made_as", [["shop.ship"], ["shop.sh*", "shop.mail.news"]])
def test_it_can_be_ended_after_a_deploy_has_removed_its_kind(shop, made_as, monkeypatch):
    kinds("pause", *made_as, "--reason=It has a bug")
    remaining = {kind.name: kind for kind in registry.kinds() if kind.name != "shop.ship"}
    with monkeypatch.context() as deployed:
        deployed.setattr(registry, "kinds", remaining.values)
        deployed.setattr(registry, "find", remaining.get)
        kinds("resume", *made_as, "--reason=It is gone")
    assert (paused(), Pause.objects.count()) == (set(), 0)


def test_one_query_looks_at_the_piles_of_all_kinds(shop):
    def queries(pattern):
        kinds("pause", pattern, "--resume-rate=1", "--reason=r")
        kinds("resume", pattern, "--reason=r")
        with CaptureQueriesContext(connection) as made:
            pauses.lift_rates()
        return len(made)

    for each in shop:
        each.enqueue()
    assert queries("shop.ship") == queries("shop.*")


def test_simultaneous_pauses_all_hold(shop):
    patterns = ["shop.*", "shop.m*", "shop.mail.*", "shop.mail.news"]

    author = operator()

    def pause(pattern):
        with closing(connection):
            pauses.pause(author, "r", kinds=[pattern])

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(pause, patterns))
    (shown,) = (each for each in json.loads(kinds("list", "--json")) if "news" in each["kind"])
    assert sorted(shown["paused_by"]) == patterns


def test_a_length_that_may_be_a_mistake_is_refused(shop, chief):
    sent = chief.post(PAGE, {"kinds": "shop.ship", "length": "60", "reason": "r"})
    assert sent.context["form"].errors == {"length": ["Add a unit, such as 60 min or 60 h."]}
    for empty in ("", " "):
        with pytest.raises(CommandError, match="--for is empty"):
            kinds("pause", "shop.ship", f"--for={empty}", "--reason=r")
    assert paused() == set()
    assert "(3 h from now)" in kinds("pause", "shop.ship", "--for=10800", "--reason=r")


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
    allowed.post(PAGE, {"end": Pause.objects.get().key, "reason": "It is back"})
    assert paused() == set()


@pytest.mark.parametrize("which", ["shop.mail.*", "--all", "--queue=mail"])
def test_it_holds_a_newly_deployed_kind_and_not_a_freed_one(shop, which):
    kinds("pause", which, "--for=1h", "--resume-rate=10", "--reason=It is down")
    kinds("resume", "shop.mail.news", "--reason=It is urgent")
    operation("shop.mail.new", queue="mail")(lambda: None)
    pauses.end_due()
    assert (ending("shop.mail.new"), ending("shop.mail.news")) == ((60, 10), None)
    assert "news" not in pauses.name_of(Pause.objects.get())
    kinds("resume", which, "--reason=It is back")
    pauses.end_due()
    assert paused() == set()


def test_a_kind_that_was_freed_before_the_upgrade_stays_free(shop):
    migrate_pause_without_row(["--all"], 60, freed="shop.ship")
    pauses.end_due(), pauses.end_due()
    assert ending("shop.ship") is None


def test_it_covers_the_earlier_names_of_its_kind():
    operation("shop.send", aliases=["shop.post"])(lambda: None)
    kinds("pause", "shop.send", "--reason=r")
    assert paused() == {"shop.send", "shop.post"}
    for is_paused in False, True:
        kind_controls.change("shop.send", operator(), "r", paused=is_paused)
        assert len(paused()) == 2 * is_paused


@pytest.mark.parametrize("which", ["shop.mail.*", "--all"])
def test_resuming_the_names_that_it_returned_frees_a_newly_deployed_kind(shop, which):
    *names, last = (k["kind"] for k in json.loads(kinds("pause", which, "--reason=r", "--json")))
    operation("shop.mail.new")(lambda: None)
    pauses.end_due()
    kinds("resume", *names, "--reason=r")
    assert paused() == {last, "shop.mail.new"}
    kinds("resume", last, "--reason=r")
    pauses.end_due()
    assert paused() == set()


def test_a_pause_of_all_by_release_0_7_ends_although_a_kind_was_added(shop):
    migrate_pause_without_row(["--all"], None)
    operation("shop.new")(lambda: None)
    kinds("pause", "shop.ship", "--reason=It has a bug")
    kinds("pause", "--all", "--reason=The deploy is repeated")
    kinds("resume", "--all", "--reason=It is done")
    assert paused() == {"shop.ship"}


def test_a_late_resume_of_all_ends_no_other_pause(shop):
    kinds("pause", "shop.ship", "--reason=It has a bug")
    kinds("pause", "--all", "--for=5min", "--reason=A deploy")
    time_passes()
    kinds("pause", "shop.mail.news", "--reason=It has one too")
    assert "had already ended" in kinds("resume", "--all", "--reason=It is done")
    assert paused() == {"shop.ship", "shop.mail.news"}
    kinds("resume", "--all", "--reason=Really all")
    assert (paused(), Pause.objects.count()) == (set(), 0)


def test_a_pause_of_all_that_is_over_leaves_nothing_behind(shop):
    kinds("pause", "--all", "--for=5min", "--resume-rate=1", "--reason=A deploy")
    time_passes()
    pauses.lift_rates()
    assert "replaces" not in kinds("pause", "--all", "--for=5min", "--reason=The next deploy")
    assert ending() == (5, None)
    pause_mail()
    time_passes(timedelta(days=2))
    kinds("pause", "shop.ship", "--reason=r")
    kinds("resume", "--all", "--reason=r")
    assert paused() == set()


@pytest.mark.parametrize("limit", [[], ["--deployment"], ["--deployment=the shop"]])
def test_a_pause_of_all_reaches_other_deployments_unless_it_is_limited(shop, settings, limit):
    times = {"started_at": Now(), "seen_at": Now()}
    Node.objects.create(id=uuid.uuid4(), role="celery_worker", deployment="billing", **times)
    settings.SEKALI_DEPLOYMENT = "the shop"
    said = kinds("pause", "--all", *limit, "--reason=A deploy")
    assert ("also stops the other deployments on this database: billing." in said) == (not limit)
    operation("shop.new")(lambda: None)
    pauses.end_due()
    assert "shop.new" in paused()

    settings.SEKALI_DEPLOYMENT = "billing"
    operation("billing.charge")(lambda: None)
    pauses.end_due()
    assert ("billing.charge" in paused()) == (not limit)
    call_command(*shlex.split(pauses.resume_command(pauses.name_of(Pause.objects.get())))[1:])
    assert paused() == set()


def test_the_pause_of_a_deployment_is_made_there_and_ends_with_a_plain_resume(shop, settings):
    settings.SEKALI_DEPLOYMENT = "shop"
    for wrong in ["--all", "--deployment=billing"], ["shop.*", "--deployment"]:
        with pytest.raises(CommandError, match="--deployment: "):
            kinds("pause", *wrong, "--reason=r")
    kinds("pause", "shop.ship", "--reason=It has a bug")
    kinds("pause", "--all", "--deployment", "--reason=A deploy")
    kinds("resume", "--all", "--reason=It is done")
    assert paused() == {"shop.ship"}


def test_replacing_a_pause_says_so_with_its_reason_as_text(shop):
    assert "replaces" not in kinds("pause", "shop.ship", "--reason=\x1b[31mERROR 503")
    said = kinds("pause", "shop.ship", "--for=5min", "--reason=\x1b[0m")
    assert "This replaces the pause of shop.ship, which was to last until somebody ends" in said
    assert "ERROR 503" in said
    assert "\x1b" not in said


@pytest.mark.parametrize("use_tz", [True, False])
def test_the_form_keeps_the_end_of_the_pause_that_it_edits(shop, chief, settings, use_tz):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Asia/Kolkata"
    pause_mail()
    end = Pause.objects.get().paused_until.replace(microsecond=0)
    shown = chief.get(PAGE, {"kinds": "shop.mail.*"}).context["form"].initial | {"reason": "r"}
    assert "This replaces" in chief.post(PAGE, shown | {"resume_rate": "5"}, follow=True).text
    assert Pause.objects.values_list("paused_until", "resume_rate").get() == (end, 5)
    chief.post(PAGE, shown | {"length": ""})
    assert ending() == (math.inf, 5)


def test_the_resume_button_ends_only_its_pause(shop, chief):
    pause_mail()
    kinds("pause", "shop.mail.news", "--reason=It has a bug")
    button = {"end": chief.get(PAGE).context["pauses"][0]["key"]}
    assert "Reason: This field is required" in chief.post(PAGE, button, follow=True).text
    for answer in "Resumed: shop.mail.invoice.", "That pause has already ended.":
        assert answer in chief.post(PAGE, button | {"reason": "r"}, follow=True).text
        assert paused() == {"shop.mail.news"}


def test_the_form_refuses_an_end_that_the_local_calendar_lacks(admin_client, settings):
    settings.TIME_ZONE = "Asia/Tokyo"
    typed = {"kinds": "--all", "length": "until 9999-12-31 23:59:59+00:00", "reason": "r"}
    page = admin_client.post("/admin/operations/kindcontrol/pause/", typed)
    assert "A pause must last from" in page.text
