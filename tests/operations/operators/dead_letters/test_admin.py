"""The pages on which people review dead letters."""

import re
from html import unescape
from importlib import import_module
from urllib.parse import parse_qs, quote, urlsplit

import pytest
from django.apps import apps
from django.contrib.auth.management import _get_all_permissions
from django.contrib.auth.models import Group, Permission, User
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext
from pytest_django import Settings

from operations.models import AuditEntry, DeadLetter, Operation, ReplayRun
from operations.store.controls import kind_controls
from tests.lab.accepting import operator, owner
from tests.lab.staff import Login
from tests.operations.operators.dead_letters.dead import (
    advance,
    dead_letter,
    die,
    failure,
    many_dead_letters,
)
from tests.operations.operators.dead_letters.pages import CARE, GROUPS, LETTERS, RUNS, read
from tests.operations.store.steps import state_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def test_an_operator_finds_the_worst_cause_and_replays_it(
    admin: Client, settings: Settings
) -> None:
    """From the list of causes to the end of the run."""
    settings.SEKALI_UNDO_TIME = 600
    rare = dead_letter(how=failure("b" * 64, "rare trouble"))
    often = [dead_letter(how=failure("a" * 64, "no answer")) for _ in range(2)]
    page = read(admin, GROUPS)
    assert page.index("no answer") < page.index("rare trouble")
    page = read(admin, f"{GROUPS}{'a' * 64}/change/")
    address = re.search(r'href="([^"]*action=replay[^"]*)"', page)
    assert address is not None
    decide = address[1].replace("&amp;", "&")
    assert "<strong>2</strong>" in read(admin, decide)
    answer = admin.post(decide, CARE)
    assert answer.status_code == 302
    run = ReplayRun.objects.get()
    assert "It has not started" in read(admin, answer.headers["Location"])
    advance(run, 2)
    for letter in often:
        assert letter.operation_id is not None
        assert state_of(letter.operation_id) == "pending"
        new = die(letter.operation_id)
    assert advance(run).state == "done"
    page = read(admin, f"{RUNS}{run.pk}/change/")
    assert "Dead again" in page
    assert f"{LETTERS}{new.pk}/change/" in page
    assert "run.start" in AuditEntry.objects.values_list("action", flat=True)
    rare.refresh_from_db()
    assert rare.state == "open"


@pytest.mark.release
def test_a_thousand_separator_changes_no_id_and_no_progress_bar(admin, settings):
    settings.USE_THOUSAND_SEPARATOR = True
    letter = dead_letter(how=failure("a" * 64, "no answer"))
    DeadLetter.objects.filter(pk=letter.pk).update(id=12348)
    assert ">12348</a>" in read(admin, f"{GROUPS}{'a' * 64}/change/")
    assert "dead letter 12348</a>" in read(admin, f"{LETTERS}12348/edit/")
    many_dead_letters(1000, owner())
    admin.post(f"{LETTERS}decide/?action=discard", CARE)
    run = advance(ReplayRun.objects.get(), 2)
    assert re.search(r'<progress max="1001" value="\d+">', read(admin, f"{RUNS}{run.pk}/change/"))


def test_a_run_is_paused_slowed_and_cancelled_on_its_page(admin: Client) -> None:
    """Wrong values are told, and change nothing. Only who needs a rate must give a right one."""
    dead_letter()
    admin.post(f"{LETTERS}decide/?action=discard", CARE)
    run = ReplayRun.objects.get()
    page = f"{RUNS}{run.pk}/change/"

    def control(action: str, **values: str) -> tuple[str, float, str]:
        told = admin.post(page, {"action": action, **values}, follow=True)
        run.refresh_from_db()
        return run.state, run.rate, " ".join(map(str, told.context["messages"]))

    assert control("pause", rate="5/s")[0] == "paused"
    assert control("resume", rate="5/s")[::2] == ("paused", "Rate: Enter a number.")
    assert control("resume", rate="5")[:2] == ("running", 5)
    assert "at least" in control("rate", rate="0")[2]
    assert control("rate", rate="x")[:2] == ("running", 5)
    assert control("stop")[::2] == ("running", "Choose what to do with the bulk action.")
    assert control("cancel", rate="5/s", reason="no")[0] == "cancelled"
    assert "can no longer be changed" in control("resume")[2]


def test_the_filter_is_kept_in_every_address(admin: Client) -> None:
    """Also for the next page."""
    many_dead_letters(60, owner())
    page = read(admin, f"{LETTERS}?kind=scripted.local&text=boom")
    assert "60 match" in page
    assert 'value="boom"' in page
    for action in ("replay", "discard"):
        assert f"action={action}&amp;kind=scripted.local&amp;text=boom" in page
    assert "?kind=scripted.local&amp;p=2&amp;text=boom" in page
    page = read(admin, f"{LETTERS}?kind=scripted.local&q=boom&p=2")
    assert page.count('class="field-id"') == 10
    assert "Nothing matches" in read(admin, f"{LETTERS}?q=other")


@pytest.mark.parametrize("typo", ["knid=x", "kind=", "q=x", "kind=a&kind=b", "state=x"])
def test_a_mistyped_filter_discards_nothing(admin, typo):
    dead_letter()
    url = f"{LETTERS}decide/?action=discard&{typo}"
    assert (admin.get(url).status_code, admin.post(url, CARE).status_code) == (400, 400)
    assert not ReplayRun.objects.exists()


def test_the_list_has_one_way_to_decide_and_each_row_opens_its_dead_letter(admin):
    first, second, _ = [dead_letter(how=failure(message=text)) for text in ("red", "red", "blue")]
    for text, count in ("red", 2), (f"{first.pk} {second.pk}", 2), (str(first.pk), 1):
        page = admin.get(LETTERS, {"q": text}).text
        (link,) = re.findall(r'href="(decide/\?action=discard.*?)"', page)
        assert admin.get(LETTERS + unescape(link)).context["preview"].count == count
    assert "_selected_action" not in page
    row = page.partition("<tbody>")[2].partition("</tbody>")[0]
    assert set(re.findall('href="([^"?]+)', row)) == {f"{LETTERS}{first.pk}/change/"}


def test_personal_data_needs_a_permission(admin: Client, staff: Login) -> None:
    """Also where this version does not know which fields are personal."""
    letter = dead_letter("scripted.personal", label="Ada Lovelace")
    page = f"{LETTERS}{letter.pk}/change/"
    assert "Ada Lovelace" in read(admin, page)
    viewer = staff("view_deadletter", "view_operation")
    assert "Ada Lovelace" not in read(viewer, page)
    operation = f"/admin/operations/operation/{letter.operation_id}/change/"
    assert "Ada Lovelace" not in read(viewer, operation)
    assert viewer.get(f"{LETTERS}{letter.pk}/edit/").status_code == 403
    DeadLetter.objects.filter(pk=letter.pk).update(kind="no.such")
    assert "Ada Lovelace" not in read(viewer, page)


def test_a_permission_that_is_taken_away_counts_at_once(staff: Login) -> None:
    """The page is still open. The attempt is in the audit log."""
    letter = dead_letter()
    client = staff("view_deadletter", "replay_deadletter")
    decide = f"{LETTERS}decide/?action=replay&id={letter.pk}"
    assert "<form" in read(client, decide)
    user = User.objects.get(username__startswith="staff-")
    user.user_permissions.remove(Permission.objects.get(codename="replay_deadletter"))
    assert client.post(decide, CARE).status_code == 403
    assert not ReplayRun.objects.exists()
    entry = AuditEntry.objects.get()
    assert (entry.action, entry.subject) == ("run.start", f"letters:id={letter.pk}")
    assert "Refused" in entry.reason


def test_what_was_typed_is_in_no_address(admin: Client) -> None:
    """The session had expired when the form was sent. The browser keeps what was typed."""
    letter = dead_letter()
    decide = f"{LETTERS}decide/?action=discard&id={letter.pk}"
    admin.logout()
    answer = admin.post(decide, {**CARE, "reason": "a private reason"})
    assert answer.status_code == 302
    assert answer.headers["Location"].startswith("/admin/login/")
    assert "private" not in answer.headers["Location"]
    back = parse_qs(urlsplit(answer.headers["Location"]).query)["next"]
    assert back == [decide]
    assert not ReplayRun.objects.exists()


def test_a_refused_attempt_to_control_a_kind_is_in_the_audit_log(staff: Login) -> None:
    """Who may view it sees what it does."""
    viewer = staff("view_kindcontrol")
    page = "/admin/operations/kindcontrol/scripted.local/change/"
    assert "Error rate" in read(viewer, page)
    assert viewer.post(page, {"paused": "on", "reason": "x"}).status_code == 403
    assert "change_kindcontrol is missing" in AuditEntry.objects.get(action="kind.control").reason


def test_texts_from_outside_cannot_change_a_page(admin: Client) -> None:
    """Tags, control characters, and marks that turn the direction of a text."""
    odd = "<script>alert(1)</script>\u202egnp.exe\x1b[2J"
    letter = dead_letter(how=failure("a" * 64, odd), label=odd)
    kind_controls.change("scripted.local", operator(odd), odd, paused=True)
    DeadLetter.objects.filter(pk=letter.pk).update(error_type=odd, kind=odd, dependency=odd)
    admin.post(f"{LETTERS}decide/?action=replay&text={quote(odd)}", {**CARE, "reason": odd})
    run = ReplayRun.objects.get()
    advance(run, 3)
    for address in (
        GROUPS,
        f"{GROUPS}{'a' * 64}/change/",
        LETTERS,
        f"{LETTERS}{letter.pk}/change/",
        f"{LETTERS}decide/?action=replay",
        f"{LETTERS}decide/?action=discard&text={quote(odd)}",
        f"{LETTERS}{letter.pk}/edit/",
        RUNS,
        f"{RUNS}{run.pk}/change/",
        f"/admin/operations/operation/{letter.operation_id}/change/",
        "/admin/operations/kindcontrol/scripted.local/change/",
        "/admin/operations/auditentry/",
    ):
        page = read(admin, address)
        assert "<script>alert" not in page, address
        assert "\u202e" not in page, address
        assert "\x1b" not in page, address


def test_no_page_has_a_script_or_a_style_of_its_own(admin: Client) -> None:
    """And none asks another host."""
    letter = dead_letter()
    admin.post(f"{LETTERS}decide/?action=replay", CARE)
    run = ReplayRun.objects.get()
    for address in (
        GROUPS,
        f"{GROUPS}{'a' * 64}/change/",
        LETTERS,
        f"{LETTERS}{letter.pk}/change/",
        f"{LETTERS}{letter.pk}/edit/",
        f"{LETTERS}decide/?action=replay",
        RUNS,
        f"{RUNS}{run.pk}/change/",
        f"/admin/operations/operation/{letter.operation_id}/change/",
        "/admin/operations/kindcontrol/",
        "/admin/operations/kindcontrol/scripted.local/change/",
    ):
        page = read(admin, address)
        assert not re.search(r"<script(?![^>]* src=)|\son\w+=|<style|\sstyle=", page), address
        assert not re.search(r'(?:src|href)="(?:https?:)?//', page), address


def test_a_payload_is_edited_in_two_steps(admin: Client) -> None:
    """First the difference is shown. What was changed in between is shown again."""
    letter = dead_letter(label="wrong", on="r")
    page = f"{LETTERS}{letter.pk}/edit/"
    assert ">wrong</textarea>" in read(admin, page).replace("\n", "")
    form = {"script": '["ok"]', "label": "right", "on": "r", "number": "0", "decision-reason": "x"}
    shown = admin.post(page, form).content.decode()
    assert "<del>&quot;wrong&quot; (str)</del>" in shown
    assert "<ins>&quot;right&quot; (str)</ins>" in shown
    digest = re.search(r'name="decision-shown" value="(\w+)"', shown)
    assert digest is not None
    form["decision-shown"] = digest[1]
    assert "<ins>&quot;other&quot; (str)</ins>" in admin.post(page, form | {"label": "other"}).text
    assert not ReplayRun.objects.exists()
    assert admin.post(page, form).status_code == 302
    advance(ReplayRun.objects.get(), 2)
    assert Operation.objects.get().payload["label"] == "right"
    page = read(admin, f"{LETTERS}{letter.pk}/change/")
    assert "&quot;wrong&quot;" in page
    assert "&quot;right&quot;" in page


def test_a_payload_that_is_not_valid_is_told_beside_its_field(admin: Client) -> None:
    """It may be no JSON, or not what the kind accepts."""
    letter = dead_letter()
    page = f"{LETTERS}{letter.pk}/edit/"
    for script in ("[", "5"):
        answer = admin.post(page, {"script": script, "decision-reason": "x"})
        assert answer.status_code == 200
        assert 'class="errorlist"' in answer.content.decode()


def test_who_looks_after_a_group_is_stored(admin: Client, staff: Login) -> None:
    """A muted group leaves the list."""
    dead_letter(how=failure("a" * 64, "no answer"))
    assert "no answer" in read(admin, GROUPS)
    page = f"{GROUPS}{'a' * 64}/change/"
    user = User.objects.get(username__startswith="staff-")
    form = {"assignee": user.pk, "note": "known", "muted_until": "2999-01-01T00:00"}
    assert staff("view_lettergroup").post(page, form).status_code == 403
    assert admin.post(page, form).status_code == 302
    assert "no answer" not in read(admin, GROUPS)
    muted = read(admin, f"{GROUPS}?muted=1&mine=1")
    for text in ("no answer", "known", "muted until 2999-01-01"):
        assert text in muted


@pytest.mark.new_database
def test_pages_cost_the_same_with_many_letters(admin: Client) -> None:
    """The number of statements is bounded; ``test_many_letters`` has a hundred thousand."""
    many_dead_letters(2_000, owner(), groups=200)
    for address in (GROUPS, LETTERS, f"{LETTERS}decide/?action=replay"):
        with CaptureQueriesContext(connection) as queries:
            read(admin, address)
        assert len(queries) < 30, address


def test_the_migration_leaves_a_group_of_the_project_alone():
    Group.objects.all().delete()
    theirs = Group.objects.create(name="operator")
    migration = import_module("operations.migrations.0009_operator_roles")
    migration.create_groups(apps, connection.schema_editor())
    assert not theirs.permissions.exists()
    assert Group.objects.get(permissions__codename="replay_deadletter").name == "sekali operator"


def test_a_project_can_do_without_the_groups(settings):
    Group.objects.all().delete()
    settings.SEKALI_CREATE_GROUPS = False
    migration = import_module("operations.migrations.0009_operator_roles")
    migration.create_groups(apps, connection.schema_editor())
    assert not Group.objects.exists()
    # Django then creates each permission, so that the project's own groups can have it.
    for model, permissions in (*migration.VIEW.items(), *migration.OPERATE.items()):
        declared = dict(_get_all_permissions(apps.get_model("operations", model)._meta))
        assert dict(permissions).keys() <= declared.keys()


def test_the_migration_makes_a_group_of_viewers_and_one_of_operators() -> None:
    """An operator may do what a viewer may, and decide."""
    may = {
        group.name: set(group.permissions.values_list("codename", flat=True))
        for group in Group.objects.all()
    }
    assert may["viewer"] < may["operator"]
    assert {"replay_deadletter", "view_sensitive", "change_kindcontrol", "run_operation"} <= may[
        "operator"
    ]
    assert not any(name.startswith(("change", "replay", "discard")) for name in may["viewer"])
    assert Permission.objects.filter(codename="view_sensitive").count() == 1
