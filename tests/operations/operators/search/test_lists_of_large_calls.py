"""A list reads no large argument or result, and shows nothing that it could not filter."""

import json
import tracemalloc

import pytest
from django.contrib.auth.models import User
from rest_framework.test import APIClient

from operations.definitions.hidden import TOO_LARGE
from operations.models import DeadLetter, Operation
from operations.operators import listed_calls
from tests.lab.accepting import accept
from tests.lab.commands import command
from tests.lab.durable.console_tasks import dead, mail, task
from tests.lab.staff import chief
from tests.operations.admin.call_pages import ADMIN, LIST
from tests.operations.operators.dead_letters.dead import dead_letter, failure

__all__ = ["chief", "mail", "task"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks", "own_kinds")]

KIND, LETTERS, REST = "scripted.personal", f"{ADMIN}/deadletter/", "/api/v1/ops/dead-letters"
ADDRESS = "ada@example.org"
#: PostgreSQL compresses it to less than a list's limit.
LARGE = "x " * 1_000_000


@pytest.fixture
def rest():
    client = APIClient()
    client.force_authenticate(User.objects.create_superuser("script"))
    return client


def peak_of(read):
    read()  # imports and templates
    tracemalloc.start()
    try:
        read()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_no_list_loads_large_arguments_or_results(chief, rest, monkeypatch):
    def page(url):
        return lambda: chief.get(url).text

    for _ in range(3):
        dead_letter(KIND)
    waiting = accept(KIND, publish=False)
    Operation.objects.update(payload={"label": LARGE}, validated=None, returned=LARGE)
    selection = {"action": "cancel", "_selected_action": waiting, "index": 0}
    lists = {
        "calls": page(LIST),
        "dead letters": page(LETTERS),
        "keys": page(f"{ADMIN}/idempotencyrecord/"),
        "confirmation": lambda: chief.post(LIST, selection).text,
        "REST": lambda: rest.get(REST).text,
        "dead-letters list": lambda: command("sekali", "dead-letters", "list"),
        "calls list": lambda: command("sekali", "calls", "list", KIND, "--state=dead"),
    }
    assert [name for name, read in lists.items() if KIND not in read()] == []
    assert [name for name, read in lists.items() if peak_of(read) > len(LARGE)] == []

    monkeypatch.setitem(listed_calls._CONSTANTS, "limit", 10 * len(LARGE))
    assert peak_of(lists["REST"]) > 3 * len(LARGE)


def test_a_message_that_may_quote_a_large_argument_is_left_out(rest):
    large, small = (
        dead_letter(KIND, failure(message=f"no {ADDRESS}"), label=ADDRESS) for _ in "ab"
    )
    Operation.objects.filter(letters=large).update(payload={"label": [LARGE, ADDRESS]})
    Operation.objects.update(validated=None)
    messages = {row["id"]: row["message"] for row in rest.get(REST).json()["results"]}
    assert messages == {large.pk: TOO_LARGE, small.pk: "no [hidden]"}
    assert rest.get(f"{REST}/{large.pk}").json()["message"] == "no [hidden]"

    small.delete()
    (cause,) = json.loads(command("sekali", "dead-letters", "causes", "--json"))
    assert cause["message"] == "no [hidden]"


def test_a_listed_task_keeps_its_id_and_json_has_its_arguments(chief, rest, mail):
    mail.delay(7, "ada")
    dead()
    row = Operation.objects.get()
    numbers = list(range(listed_calls.LIMIT // 4))
    request = row.payload["celery"] | {"id": "order-7"}
    Operation.objects.update(payload={"args": [numbers], "kwargs": {}, "celery": request})
    page = chief.get(LIST).text
    assert ("order-7" in page, TOO_LARGE in page) == (True, True)
    assert rest.get(REST).json()["results"][0]["task_id"] == "order-7"
    kind = DeadLetter.objects.get().kind.removeprefix("celery:")
    (call,) = json.loads(command("sekali", "calls", "list", kind, "--state=dead", "--json"))
    assert numbers in call["arguments"].values()
