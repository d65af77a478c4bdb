"""What pages and commands say about Celery tasks, and what they keep to themselves."""

import json
import uuid
from functools import partial
from unittest import mock

import pytest
from django.core.management import CommandError
from django.db.models.functions import Now

from operations import operation, testing
from operations.models import (
    AuditEntry,
    DeadLetter,
    KindControl,
    Operation,
    ReplayRun,
    StoredSchedule,
)
from operations.operators.dead_letters.representation import LetterDetails, LetterSummary
from operations.operators.tasks import finding, terminating
from tests.lab.commands import command
from tests.lab.durable.console_tasks import SECRET, dead, mail, task
from tests.lab.nodes import add_node
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST, found
from tests.operations.operators.dead_letters.pages import GROUPS, LETTERS, read

__all__ = ["chief", "mail", "staff", "task"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]


def all_that_viewers_see(staff, letter):
    viewer = staff("view_operation", "view_deadletter", "view_lettergroup")
    pages = [LIST, f"{LIST}?state=dead", f"{LIST}{letter.operation_id}/change/", LETTERS, GROUPS]
    pages += [f"{LETTERS}{letter.pk}/change/", f"{GROUPS}{letter.signature}/change/"]
    lines = [
        "sekali dead-letters list",
        "sekali dead-letters causes",
        f"sekali dead-letters show {letter.pk}",
    ]
    lines += [
        f"sekali calls show {letter.operation_id}",
        f"sekali calls show {letter.operation_id} --json",
    ]
    assert found(viewer, q=SECRET, kind=letter.kind, period="day") == set()
    texts = [read(viewer, page) for page in pages] + [command(*line.split()) for line in lines]
    return "".join([*texts, str(LetterDetails(letter).data), letter.message, letter.traceback])


CALLS = {
    "masked": {"args": [4711, SECRET], "argsrepr": "(4711, '***')"},
    "named": {"args": [4711, "ada", SECRET]},
    "masked keyword": {"args": [4711], "kwargs": {"to": SECRET}, "kwargsrepr": "<private>"},
    "nested": {"args": [4711, {"password": SECRET}]},
    "stored as text": {"args": [4711, "a\0", SECRET]},
    "pickled": {"args": [4711, "ada", SECRET], "serializer": "pickle"},
}


@pytest.mark.in_ci("masked")
@pytest.mark.parametrize("case", CALLS)
def test_a_hidden_value_is_hidden_everywhere(mail, staff, case):
    mail.apply_async(**CALLS[case])
    seen = all_that_viewers_see(staff, dead())
    assert SECRET not in seen
    assert "customer=4711" in seen
    assert finding.find("4711", limit=1).ids


def test_other_values_are_shown_and_hidden_ones_on_request(mail):
    mail.delay(4711, "lovelace", SECRET)
    letter = dead()
    assert letter.message == "Refused lovelace with [hidden] and None"
    assert SECRET in command("sekali", "dead-letters", "show", letter.pk, "--sensitive")
    letter.message = f"An earlier release has stored {SECRET}"
    assert SECRET not in LetterSummary(letter).data["message"]


def test_exhausted_retries_quote_no_arguments(task):
    @task(bind=True, max_retries=1)
    def poll(self, token):
        raise self.retry(args=["x!z"], countdown=0)

    poll.delay(SECRET)
    assert dead().message.endswith("] args:[hidden]")


def test_the_new_secret_of_a_retry_is_hidden(task):
    @task(bind=True)
    def log_in(self, token):
        raise ValueError(f"Refused {token}") if token else self.retry(args=[SECRET], countdown=0)

    log_in.delay("")
    assert dead().message == "Refused [hidden]"


def test_a_personal_argument_hides_no_other(task):
    task(sekali={"personal": ["name"]})(lambda customer, name: (customer, name)).delay(7, SECRET)
    assert "shop.mail(customer=7, name=[hidden])" in command("sekali", "calls", "find", 7)


@pytest.mark.new_database
def test_the_secrets_of_an_operation_follow_the_same_rule(staff, broker):
    @operation("shop.log_in", max_retries=0)
    def log_in(password: str) -> None:
        raise ValueError(f"Refused {password}")

    log_in.enqueue(SECRET)
    testing.drain(skip_waits=True, raise_errors=False)
    assert SECRET not in all_that_viewers_see(staff, DeadLetter.objects.get())


def test_the_search_takes_whole_values_of_any_type(mail):
    id = uuid.uuid4()
    mail.delay(1, {"order": id, "lines": ['a "b" é😀', 2.5]}, "t", copies=["4711"])
    for text in (str(id), 'a "b" é😀', "2.5", "4711"):
        assert len(finding.find(text, limit=5).ids) == 1, text
    for text in ("471", "order", "true", "shop.mail", "[hidden]", "\\", '") || (1 == 1', "9" * 500):
        assert finding.find(text, limit=5) == finding.Found(), text


@pytest.mark.parametrize("few_open", [0, 100])
@pytest.mark.parametrize("stop", ["limit", "time"])
def test_a_search_continues_where_it_has_stopped(mail, monkeypatch, few_open, stop):
    for number in range(7):
        result = mail.delay(4711, "ada")
        if number % 3:
            command("sekali", "calls", "cancel", result.id, "--reason=test")
    monkeypatch.setattr(finding, "FEW_OPEN", few_open)
    monkeypatch.setattr(finding, "WINDOWS", (2, 2))
    pages = []
    while not pages or pages[-1].before:
        if stop == "time":
            monkeypatch.setattr(finding, "time", mock.Mock(monotonic=iter([0, 0, 9]).__next__))
        before = pages[-1].before if pages else None
        pages.append(finding.find("4711", limit=2 if stop == "limit" else 99, before=before))
    assert len(pages) > 2
    newest_first = Operation.objects.order_by("-pk").values_list("pk", flat=True)
    assert [id for page in pages for id in page.ids] == list(newest_first)


def test_erased_arguments_are_called_erased(task, chief):
    result = task()(lambda customer: customer + 1).delay(4711)
    testing.drain()
    page = read(chief, f"{LIST}{result.id}/change/")
    assert "were erased" in page
    assert "<pre>4712</pre>" in page
    assert "&quot;args&quot;" not in page
    assert "Arguments        (erased)" in command("sekali", "calls", "show", result.id)
    assert "keep_arguments=" in read(chief, f"{LIST}?q=4711")


@pytest.mark.parametrize("atomic", [False, True])
def test_effects_are_unknown_unless_the_task_is_atomic(task, chief, atomic):
    task(sekali={"atomic": atomic})(lambda: 1 / 0).delay()
    assert ("None committed" in read(chief, f"{LETTERS}{dead().pk}/change/")) == atomic
    preview = command("sekali", "dead-letters", "replay", "--all", "--dry-run")
    assert ("may have had effects" in preview) != atomic


@pytest.mark.parametrize("is_declared", [False, True])
def test_a_task_that_declares_a_rerun_gets_no_warning_of_repeats(task, chief, is_declared):
    task(sekali={"rerun_lost": is_declared})(lambda: 1 / 0).delay()
    letter = dead().pk
    for page in f"{letter}/change/", f"{letter}/edit/":
        assert ("It is not atomic" in read(chief, LETTERS + page)) != is_declared
    preview = read(chief, f"{LETTERS}decide/?action=replay")
    assert ("may repeat" in preview, "safe to run again" in preview) == (
        not is_declared,
        is_declared,
    )
    assert "may have had effects" in read(chief, f"{LETTERS}decide/?action=discard")


def test_an_edit_must_fit_the_task(mail):
    mail.delay(4711, "ada", SECRET)
    edit = partial(command, "sekali", "dead-letters", "edit", dead().pk, "--reason=test")
    for option, error in {
        "--set=args=a@b.de": "args: Enter a list",
        "--set=args=[1]": "missing a required argument: 'to'",
        "--set=too=a": "no parameter 'too'",
        "--set=customer=ada": "customer: Enter a whole number",
        "--unset=to": "to needs a value",
    }.items():
        with pytest.raises(CommandError, match=error):
            edit(option)
    preview = edit("--set=token=new", "--dry-run")
    assert preview == "token = [hidden] (str)\ntoken: [hidden] -> [hidden]\n"
    edit("--set=to=a@b.de", "--set=copies=[1]", "--unset=token")
    payload = ReplayRun.objects.get().payload
    assert (payload["args"], payload["kwargs"]) == ([4711, "a@b.de"], {"copies": [1]})


def test_the_form_changes_only_what_was_typed(task, chief):
    send = task(typing=False)(lambda text, code, nothing, *more, later=1: 1 / 0)  # noqa: ARG005
    send.delay("a\r\nb", "7", None, 4, gone="x")
    url = f"{LETTERS}{dead().pk}/edit/"
    typed = {field.name: field.value() for field in chief.get(url).context["form"]}
    assert list(typed)[:-1] == ["text", "code", "nothing", "*more", "later", "gone"]
    typed |= {"code": "8", "gone": "", "decision-reason": "test"}
    assert "Enter a list" in chief.post(url, typed | {"*more": "4"}).text
    chief.post(url, typed | {"decision-shown": chief.post(url, typed).context["shown"]})
    payload = ReplayRun.objects.get().payload
    assert (payload["args"], payload["kwargs"]) == (["a\r\nb", "8", None, 4], {})


def test_commands_and_filters_take_the_name_of_the_task(mail, chief):
    mail.delay(1, "ada")
    letter = dead()
    for name in ("shop.mail", "celery:shop.mail"):
        assert (
            len(json.loads(command("sekali", "dead-letters", "list", "--task", name, "--json")))
            == 1
        )
        assert found(chief, kind=name) == {letter.operation_id}
    assert "ValueError" in read(chief, f"{GROUPS}?kind=shop.mail")
    command("sekali", "tasks", "pause", "shop.mail", "--reason=test")
    assert KindControl.objects.get(paused=True).kind == "celery:shop.mail"
    assert "celery.chord" not in command("sekali", "tasks", "list")


def test_a_stored_schedule_takes_ordinary_arguments(mail, chief):
    url = "/admin/operations/storedschedule/"
    form = {
        "name": "n",
        "kind": "celery:shop.mail",
        "cron": "0 9 * * *",
        "priority": 0,
        "reason": "r",
    }
    assert "missing a required" in chief.post(f"{url}add/", form | {"arguments": '{"to": 1}'}).text
    named = {"customer": 7, "to": "ada"}
    chief.post(f"{url}add/", form | {"arguments": json.dumps(named)})
    page = chief.get(f"{url}{StoredSchedule.objects.get().pk}/change/")
    assert page.context["form"].initial["arguments"] == named


@pytest.mark.parametrize("pool", ["threads", "prefork"])
def test_terminate_says_when_it_has_not_stopped_the_task(mail, chief, staff, monkeypatch, pool):
    monkeypatch.setattr(terminating, "REPLY_TIME", 0.01)
    url = f"{LIST}{mail.delay(1, 'ada').id}/terminate/"
    add_node("celery@a", queues=["celery"], pool=pool)
    Operation.objects.update(state="running", epoch=1, claimed_by="celery@a/1#2", started_at=Now())
    assert staff("cancel_any_operation").post(url, {"reason": "hangs"}).status_code == 403
    assert chief.post(url, {"reason": ""}).context["form"].errors
    page, can = chief.post(url, {"reason": "hangs"}, follow=True).text, pool == "prefork"
    assert ("may still be running" if can else "pool cannot stop a task") in page
    assert ("A warm shutdown waits" not in page) == can
    assert AuditEntry.objects.filter(action="operation.terminate", reason="hangs").exists() == can
    assert Operation.objects.get().cancel_requested == can


def test_calls_of_another_deployment_are_pointed_out(mail, chief):
    result = mail.delay(1, "ada")
    Operation.objects.update(deployment="production")
    assert "sekali calls adopt" in read(chief, "/admin/operations/overview/")
    assert "another deployment, production" in read(chief, f"{LIST}{result.id}/change/")
