"""Finding operations, and acting on them and on schedules."""

from datetime import timedelta

import pytest
from django.apps import apps
from django.contrib import admin
from django.contrib.auth.models import User
from django.db.models.functions import Now

from operations import operation, testing
from operations.admin import operations as pages
from operations.admin import read_only, search
from operations.models import AuditEntry, Operation, Schedule
from tests.lab.accepting import accept, backlog, owner
from tests.operations.admin.call_pages import LIST, confirmation, found
from tests.operations.operators.dead_letters.dead import KIND, advance, die, succeed
from tests.operations.operators.dead_letters.pages import read
from tests.operations.operators.dead_letters.runs import start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "locks", "broker")]
SCHEDULES = "/admin/operations/schedule/"
DAY = timedelta(days=1)


@pytest.fixture
def remind():
    @operation("shop.remind")
    def remind(fail: bool = False) -> None:
        if fail:
            raise RuntimeError("<b>no paper</b>")

    return remind


@pytest.mark.in_ci("dead")
@pytest.mark.parametrize("end", [lambda _: None, succeed, die], ids=["pending", "done", "dead"])
def test_one_box_finds_an_operation_by_any_identifier(chief, end):
    accept(publish=False)
    user = User.objects.create(username="ada", email="ada@example.org")
    id = accept(publish=False, user=user.pk, key="order-7", on="my cart")
    Operation.objects.filter(pk=id).update(request_id="req-7")
    end(id)
    for term in (id, " order-7 ", "req-7", "ada", user.email.upper(), user.pk, "my cart"):
        assert found(chief, q=term) == {id}, term
    assert found(chief, q="order") == set()


def test_payloads_are_searched(chief):
    id = accept(publish=False, label='a "b" é😀', number=4711, extra={"lines": [{"sku": "x%"}]})
    accept(publish=False)
    for term in ('a "b" é😀', "4711", "x%"):
        assert found(chief, q=term, kind=KIND, period="day") == {id}
    for term in ("sku", "9" * 500, "\\", '") || (1 == 1', "007"):
        assert found(chief, q=term, kind=KIND, period="day") == set()
    assert found(chief, q="4711", kind=KIND, since="1900-01-01", until="2001-01-01") == set()
    assert found(chief, q="4711") == {id}


def test_periods_apply_to_the_backlog_as_to_other_lists(chief):
    id = accept(publish=False)
    for state in ("", "backlog", "queued"):
        assert found(chief, state=state, period="hour") == {id}
        assert found(chief, state=state, since="0001-01-01", until="9999-12-31") == {id}
        assert found(chief, state=state, since="9999-01-01") == set()
        assert found(chief, state=state, until="2001-01-01") == set()


def test_personal_fields_cannot_be_searched(chief):
    id = accept("scripted.personal", publish=False, label="Lovelace", number=4711)
    assert found(chief, q="4711", kind="scripted.personal", period="day") == {id}
    assert found(chief, q="Lovelace", kind="scripted.personal", period="day") == set()
    assert chief.get(LIST, {"payload__label__startswith": "L"}).status_code == 400


def test_every_list_refuses_unknown_filters(chief):
    models = list(filter(admin.site.is_registered, apps.get_app_config("operations").get_models()))
    assert len(models) > 10
    for model in models:
        response = chief.get(f"/admin/operations/{model._meta.model_name}/?knid=x")
        assert response.status_code == 400, model
    for query in ("state=x", "state=done&state=dead", "since=x", "period=year"):
        assert chief.get(f"{LIST}?{query}").status_code == 400, query
    assert chief.get("/admin/operations/replayrun/?q=x").status_code == 400
    assert chief.post(LIST, {"action": "cancel", "_selected_action": "x"}).status_code == 400


def test_a_capped_count_says_so(chief, monkeypatch):
    monkeypatch.setattr(read_only, "COUNTED", 60)
    backlog(60)
    assert "60 calls" in read(chief, LIST)
    backlog(5)
    assert "Select all 60+ calls" in read(chief, LIST)


def test_a_slow_list_is_cancelled(chief, monkeypatch):
    backlog(1)
    monkeypatch.setattr(read_only, "TIMEOUT", 50)
    slow = Operation.objects.extra(where=["pg_sleep(60) IS NULL"])
    monkeypatch.setattr(search, "matching", lambda *_, **__: slow)
    assert "took too long" in chief.get(LIST).text


def test_scheduled_and_retrying_operations_run_now(chief, remind):
    chosen, other = (remind.using(run_after=DAY).enqueue().id for _ in range(2))

    @operation("shop.print", retry_backoff=[3600])
    def fail() -> None:
        remind(fail=True)

    retrying = fail.enqueue().id
    testing.drain(raise_errors=False)
    assert found(chief, state="scheduled") == {chosen, other}
    assert "&lt;b&gt;no paper" in read(chief, f"{LIST}?state=retrying")
    assert "Applied to 2 calls" in confirmation(chief, "run_now", chosen, retrying)()
    testing.drain(raise_errors=False)
    assert found(chief, state="done") == {chosen}
    assert Operation.objects.get(pk=retrying).attempts == 2
    assert "Run now requested" in read(chief, f"{LIST}{chosen}/change/")


def test_cancelling_all_that_match_spares_others_and_later_arrivals(chief, monkeypatch):
    monkeypatch.setattr(pages, "BATCH", 25)
    backlog(59)
    ticked, other = accept(publish=False), accept("scripted.fifo", publish=False)
    submit = confirmation(chief, "cancel", ticked, url=f"{LIST}?kind={KIND}", across=1)
    later = accept(publish=False)
    monkeypatch.setattr(pages, "ACTION_TIME", 0)
    assert "35 are left" in submit()
    monkeypatch.setattr(pages, "ACTION_TIME", 600)
    assert "Applied to 35 calls" in submit()
    assert found(chief, state="pending") == {other, later}
    assert AuditEntry.objects.filter(action="operation.cancel", reason="incident").count() == 60


def test_each_action_needs_its_permission(staff):
    id = accept(publish=False)
    viewer = staff("view_operation", "view_schedule")
    for url, action in ((LIST, "cancel"), (LIST, "run_now"), (SCHEDULES, "pause")):
        assert viewer.post(url, {"action": action, "_selected_action": id}).status_code == 403
    assert AuditEntry.objects.filter(reason__startswith="Refused").count() == 3
    confirmation(staff("view_operation", "cancel_any_operation"), "cancel", id)()
    assert Operation.objects.get().state == "cancelled"


def test_the_timeline_shows_steps_waits_and_children(chief, staff, remind):
    @operation("shop.fulfil", atomic=False, personal=["name"])
    def fulfil(claim, name: str) -> None:
        claim.step("reserve", lambda: "Lovelace")
        claim.map("pack", remind, [{}, {}])
        claim.progress(3, 4, f"packed for {name}")
        claim.sleep("cool-off", DAY)
        claim.wait_for("approval", timeout=DAY)

    id = fulfil.enqueue("Lovelace").id
    testing.drain()
    assert "sleep cool-off until" in read(chief, f"{LIST}?state=waiting")
    confirmation(chief, "run_now", id)()
    testing.drain()
    assert "Applied to 0" in confirmation(chief, "run_now", id)()
    page = read(staff("view_operation"), f"{LIST}{id}/change/")
    for text in ("Step <b>reserve", "Sleep <b>cool-off", "for <b>approval", "3 of 4: [hidden]"):
        assert text in page
    assert "Lovelace" not in page
    child, _ = found(chief, parent_step=page.split("?parent_step=")[1].partition('"')[0])
    assert f"{LIST}{id}/change/" in read(chief, f"{LIST}{child}/change/")


@pytest.mark.parametrize("owned", [True, False])
def test_a_keyless_operation_is_replayed_and_its_long_sleep_holds_up_no_run(chief, owned):
    @operation("shop.nap", atomic=False)
    def nap(claim) -> None:
        claim.sleep("night", DAY)

    letter = die(nap.using(owner=owner() if owned else None).enqueue().id, "shop.nap")
    for page in ("", f"{letter.pk}/change/", f"{letter.pk}/edit/", "decide/?action=replay"):
        read(chief, f"/admin/operations/deadletter/{page}")
    run = advance(start(), 2)
    testing.drain()
    assert advance(run).state == "done"
    assert (run.postponed, run.skipped) == (1, 0)


def test_a_schedule_is_paused_resumed_and_run_once(chief, remind):
    for name in ("shop.remind", "shop.removed"):
        Schedule.objects.create(
            name=name, definition="daily", next_at=Now() + DAY, declared_at=Now()
        )
    assert "in 24 h" in read(chief, SCHEDULES)
    assert "state-paused" in confirmation(chief, "pause", "shop.remind", url=SCHEDULES)()
    assert "state-paused" not in confirmation(chief, "resume", "shop.remind", url=SCHEDULES)()
    submit = confirmation(chief, "run_now", "shop.remind", "shop.removed", url=SCHEDULES)
    assert "shop.removed: this version of the code does not define" in submit()
    assert str(Operation.objects.get().pk) in submit()
    assert Operation.objects.count() == 1
    assert AuditEntry.objects.filter(subject="schedule:shop.remind").count() == 3
