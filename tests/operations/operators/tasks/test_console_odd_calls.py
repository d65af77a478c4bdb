"""Pages and commands for calls with unusual arguments, and for Celery's own tasks."""

from functools import wraps

import pytest
from rest_framework.renderers import JSONRenderer

from operations import testing
from operations.models import Operation, ReplayRun
from operations.operators.dead_letters.representation import LetterDetails
from tests.lab.commands import command
from tests.lab.durable.console_tasks import SECRET, dead, mail, task
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST, found
from tests.operations.operators.dead_letters.pages import LETTERS, read

__all__ = ["chief", "mail", "staff", "task"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]


def test_arguments_that_strict_json_lacks_break_no_response(task, staff, chief):
    task()(lambda *_, **__: 1 / 0).delay(float("nan"), token=SECRET, **{"\ud800": 1})
    letter = dead()
    body = JSONRenderer().render(LetterDetails(letter).data).decode()
    assert '"args":"[NaN]"' in body
    assert SECRET not in body + read(staff("view_deadletter"), f"{LETTERS}{letter.pk}/change/")
    assert "not valid text" in read(chief, f"{LETTERS}{letter.pk}/edit/")


def test_a_secret_in_pickled_bytes_is_hidden(mail):
    mail.apply_async([1, "ada", SECRET.encode()], serializer="pickle")
    assert dead().message == "Refused ada with b'[hidden]' and None"


def test_a_secret_stays_hidden_if_a_decorator_shifts_the_arguments(task):
    def log_in(client, user, password):
        raise ValueError(f"{client} refused {user} with {password}")

    shifted = task()(wraps(log_in)(lambda *args, **kwargs: log_in("LDAP", *args, **kwargs)))
    shifted.delay("ada", SECRET)
    assert SECRET not in command("sekali", "dead-letters", "show", dead().pk)
    shifted.delay("lovelace", password=SECRET)
    assert dead().message == "LDAP refused lovelace with [hidden]"


def test_celerys_chores_are_listed_unless_they_have_succeeded(durable_app, task, chief):
    task()(lambda number: number).map([1]).delay()
    result = durable_app.tasks["celery.accumulate"].delay(1)
    mapped, chore = Operation.objects.order_by("seq").values_list("pk", flat=True)
    assert found(chief) == {mapped, chore}
    testing.drain()
    assert found(chief) == found(chief, state="done") == {mapped}
    assert found(chief, q=result.id) == found(chief, kind="celery.accumulate") == {chore}


def test_the_search_takes_the_name_of_a_task(mail, task, chief):
    mail.delay(1, "ada")
    task(name="shop.other")(lambda: None).delay()
    assert found(chief, q="shop.mail") == {Operation.objects.earliest("seq").pk}


def test_an_editor_sees_personal_data_and_keeps_secrets_unseen(task, chief):
    send = task(sekali={"personal": ["name"]})(lambda name, login, token: 1 / 0)  # noqa: ARG005
    send.delay("Lovelace", [{"user": "ada", "password": SECRET}], SECRET)
    letter = dead()
    url = f"{LETTERS}{letter.pk}/edit/"
    for page in (f"{LIST}{letter.operation_id}/change/", f"{LETTERS}{letter.pk}/change/", url):
        text = read(chief, page)
        assert "Lovelace" in text
        assert SECRET not in text
    typed = {"name": "Lovelace", "token": "new", "decision-reason": "test"}
    moved = chief.post(url, typed | {"login": '[{"pwd": "[hidden]"}]'})
    assert "type the value itself" in moved.text
    typed["login"] = '[{"user": "eve", "password": "[hidden]"}]'
    preview = chief.post(url, typed)
    assert SECRET not in preview.text
    chief.post(url, typed | {"decision-shown": preview.context["shown"]})
    login = [{"user": "eve", "password": SECRET}]
    assert ReplayRun.objects.get().payload["args"] == ["Lovelace", login, "new"]
