"""Pages and commands for calls with unusual arguments, and for Celery's own tasks."""

from functools import wraps

import pytest
from rest_framework.renderers import JSONRenderer

from operations import testing
from operations.dead_letters.representation import LetterDetails
from operations.models import Operation
from tests.operations.admin.conftest import chief, staff
from tests.operations.admin.test_operations import found
from tests.operations.celery_tasks.test_console import SECRET, command, dead, mail, task
from tests.operations.dead_letters.pages import LETTERS, read

__all__ = ["chief", "mail", "staff", "task"]

pytestmark = pytest.mark.usefixtures("database", "locks")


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
    assert SECRET not in command("dead_letters", "show", dead().pk)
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
