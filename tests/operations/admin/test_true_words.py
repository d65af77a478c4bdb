"""What a page or a preview says agrees with what happens."""

from datetime import timedelta

import pytest
from django.contrib.auth.models import User
from django.db.models.functions import Now
from django.utils import timezone

from operations.formats.choices import RunAction
from operations.models import AuditEntry, DeadLetter, Operation, OwnerQuota, ReplayRun
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.operators.dead_letters import groups, review
from operations.operators.diagnostics.doctor import work
from operations.store.controls import kind_controls
from tests.lab.accepting import accept, operator, owner
from tests.lab.commands import command
from tests.operations.admin.call_pages import ADMIN, LIST, found
from tests.operations.operators.dead_letters.dead import advance, dead_letter, die, failure
from tests.operations.operators.dead_letters.runs import notes, start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks", "own_kinds")]

KIND, LETTERS = "scripted.local", f"{ADMIN}/deadletter/"


def test_a_discarded_call_no_longer_waits_for_review():
    letter = dead_letter()
    assert Operation.objects.get().error["title"] == "Waits for review"
    review.discard(letter, by=operator(), reason="Obsolete")
    error = Operation.objects.get().error
    assert (error["type"], error["category"]) == ("urn:sekali:problem:discarded", "bug")
    assert "an operator has discarded it" in error["detail"]


def test_a_search_of_requests_links_to_the_call_with_that_key(chief):
    id = accept(publish=False, key="order-7")
    paid, unknown = (chief.get(f"{ADMIN}/requests/", {"q": q}).text for q in ("order-7", "other"))
    assert f"{LIST}{id}/change/" in paid
    assert ("rolled back" in paid, "rolled back" in unknown) == (False, True)


def test_until_a_day_includes_that_day(chief):
    letter, today = dead_letter(), timezone.localdate()
    assert found(chief, since=today, until=today) == {letter.operation_id}
    assert found(chief, until=today - timedelta(days=1)) == set()
    assert chief.get(LETTERS, {"since": today, "until": today}).context["cl"].result_count == 1


def test_an_edit_of_an_outdated_letter_needs_force(chief):
    letter = dead_letter(label="old", on="r")
    accept("scripted.fifo", publish=False, on="r")
    command("sekali", "dead-letters", "edit", letter.pk, "--set=label=new", "--reason=r")
    assert "newer operation" in notes(advance(ReplayRun.objects.get(), 3))[0]

    url = f"{LETTERS}{letter.pk}/edit/"
    form = {"script": '["ok"]', "label": "old", "on": "r", "number": "0", "decision-reason": "x"}
    assert list(chief.post(url, form).context["form"].errors) == ["decision-force"]
    form["decision-force"] = "on"
    chief.post(url, form | {"decision-shown": chief.post(url, form).context["shown"]})
    advance(ReplayRun.objects.latest("pk"), 3)
    assert DeadLetter.objects.get().state == "replayed"


def test_the_preview_of_a_discard_counts_the_calls_that_it_frees(chief):
    letter = dead_letter("scripted.strict", on="r")
    url = f"{LETTERS}decide/?action=discard&id={letter.pk}"
    assert "for this decision" not in chief.get(url).text
    for _ in range(2):
        accept("scripted.strict", publish=False, on="r")
    said = command("sekali", "dead-letters", "discard", letter.pk, "--dry-run", "--reason=r")
    for text in (said, chief.get(url).text):
        assert "2 later calls wait for this decision" in text


def test_the_preview_of_a_cancel_counts_the_dead_calls(chief):
    for label in ("ann", "bo"):
        dead_letter(label=label)
    accept(publish=False, label="ann")
    page = chief.get(f"{LIST}bulk/", {"action": "cancel", "kind": KIND, "where": "label=ann"}).text
    assert ("1 more matches, but is dead" in page, "Discard those" in page) == (True, True)
    said = command("sekali", "calls", "bulk-cancel", KIND, "--operations", "--where=label=ann")
    assert "1 dead call matches" in said


def test_the_way_back_drops_the_filters_of_another_list(chief):
    letter = dead_letter()
    run, filters = start(LetterFilter(id=(letter.pk,))), {"_changelist_filters": "state=running"}
    of_run = chief.get(f"{ADMIN}/replayrun/{run.pk}/change/", filters)
    assert of_run.context["parents"][0][0] == LETTERS
    of_letter = chief.get(f"{LETTERS}{letter.pk}/change/", {"_changelist_filters": "state=any"})
    assert of_letter.context["parents"][0][0] == f"{LETTERS}?state=any"


def test_a_bulk_action_that_goes_on_by_itself_asks_for_nothing():
    dead_letter()
    run = start()
    kind_controls.change(KIND, operator(), "a test", paused=True)
    advance(run, 2)
    (finding,) = work.check_runs()
    assert (KIND in finding.problem, "goes on by itself" in finding.action) == (True, True)


def test_a_muted_cause_is_hinted_at_and_its_assignee_is_named(chief):
    signature, me = dead_letter().signature, User.objects.get(username="chief")
    groups.count_changes()
    until = timezone.now() + timedelta(days=1)
    groups.look_after(signature, operator(), assignee=me.pk, note="", muted_until=until)
    for query, is_hinted in ({"mine": "on"}, True), ({"q": "boom"}, True), ({"q": "else"}, False):
        page = chief.get(f"{ADMIN}/lettergroup/", query).text
        assert ("Muted causes that this list hides: 1" in page) == is_hinted
    assert "(RuntimeError), setting the assignee to chief" in chief.get(f"{ADMIN}/auditentry/").text


def test_a_letter_links_the_one_that_its_replay_has_left(chief):
    first = dead_letter()
    review.replay(first, by=operator())
    Operation.objects.update(not_before=Now())
    second = die(first.operation_id)
    pages = [chief.get(f"{LETTERS}{each.pk}/change/").text for each in (first, second)]
    assert ["The replayed call is dead again" in page for page in pages] == [True, False]


def test_a_replay_that_a_discard_has_overtaken_says_so(chief):
    letter = dead_letter()
    run = start(LetterFilter(id=(letter.pk,)), RunAction.REPLAY)
    review.discard(letter, by=operator(), reason="Obsolete")
    advance(run, 3)
    assert "discarded already" in chief.get(f"{ADMIN}/replayrun/{run.pk}/change/").text


def test_no_error_names_a_constraint(chief):
    kind_controls.change(KIND, operator(), "a test", paused=True)
    forms = {
        f"{ADMIN}/kindcontrol/{KIND}/change/": {"rate": "0", "max_running": "0", "reason": "r"},
        "/admin/inventory/product/add/": {
            "sku": "a",
            "name": "A",
            "price_minor": 0,
            "currency": "E",
        },
    }
    for url, form in forms.items():
        errors = chief.post(url, form).context["adminform"].form.errors
        assert (len(errors), "Constraint" in str(errors)) == (2, False)


@pytest.mark.parametrize(
    ("typed", "is_muted"), [("1 h", True), ("in 2 days", True), ("2020-01-01", False), ("5", False)]
)
def test_a_cause_is_muted_for_a_while_and_the_list_says_so(chief, typed, is_muted):
    muted, _ = dead_letter(), dead_letter(how=failure("b" * 64))
    saved = chief.post(f"{ADMIN}/lettergroup/{muted.signature}/change/", {"muted_until": typed})
    assert (saved.status_code == 302) == is_muted
    assert ("this list hides: 1" in chief.get(f"{ADMIN}/lettergroup/").text) == is_muted


def test_a_single_discard_is_not_logged_as_a_bulk_action(chief):
    single, other = dead_letter(), dead_letter()
    advance(start(LetterFilter(id=(single.pk,)), RunAction.DISCARD), 3)
    bulk = advance(start(action=RunAction.DISCARD), 3)
    log = chief.get(f"{ADMIN}/auditentry/", {"q": "letter:"}).text
    assert f"discarded dead letter {single.pk}." in log
    assert f"discarded dead letter {other.pk} in bulk action {bulk.pk}." in log


def test_only_a_replay_has_a_trial_and_failures(chief):
    dead_letter(), dead_letter()
    for action in RunAction.values:
        form = chief.get(f"{LETTERS}decide/", {"action": action}).text
        run = start(action=action)
        page = chief.get(f"{ADMIN}/replayrun/{run.pk}/change/").text
        shown = {"Canary" in form, "Failure limit" in form, "Dead again" in page, "Pace" in page}
        assert shown == {action == RunAction.REPLAY}


def test_the_audit_entry_of_a_decision_still_names_the_call_when_the_letter_is_gone(chief):
    letter = dead_letter()
    letter.kind = "celery:shop.ship"
    review.discard(letter, by=operator(), reason="Obsolete")
    DeadLetter.objects.all().delete()
    page = chief.get(f"{ADMIN}/auditentry/{AuditEntry.objects.get().pk}/change/").text
    assert f"letter: shop.ship {letter.operation_id}" in page
    assert "celery:" not in AuditEntry.objects.get().before["letter"]


def test_the_audit_logs_list_says_when_arguments_were_edited(chief):
    plain, edited = dead_letter(), dead_letter()
    start(LetterFilter(id=(plain.pk,)))
    start(LetterFilter(id=(edited.pk,)), payload={"script": ["ok"]})
    log = chief.get(f"{ADMIN}/auditentry/").text
    assert f"replay dead letter {plain.pk}." in log
    assert f"replay dead letter {edited.pk} with edited arguments." in log
    ReplayRun.objects.all().delete()
    assert chief.get(f"{ADMIN}/auditentry/").text.count("with edited arguments.") == 1


def test_a_viewer_sees_no_field_that_only_a_form_has(chief, staff):
    quota = OwnerQuota.objects.create(owner_id=owner(), most_open=1)
    viewer = staff("view_kindcontrol", "view_ownerquota")
    for page, kept in (f"kindcontrol/{KIND}", "rate"), (f"ownerquota/{quota.pk}", "most_open"):
        shown = [each.get(f"{ADMIN}/{page}/change/").text for each in (chief, viewer)]
        assert ["field-reason" in each for each in shown] == [True, False]
        assert f"field-{kept}" in shown[1]
