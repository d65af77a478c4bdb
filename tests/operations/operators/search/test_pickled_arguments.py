"""Operators see and find the plain arguments of a pickled call, under the usual hiding."""

from types import SimpleNamespace
from uuid import uuid4

import pytest

from operations.definitions.hidden import Filter
from operations.models import Operation
from operations.operators.search import argument_values, value_search
from tests.lab.durable import declare

pytestmark = pytest.mark.slow


@pytest.fixture
def sync(db, durable_app):
    def sync(project, account=None, email=None, password=None, note=None): ...

    return declare(durable_app, sync, serializer="pickle", sekali={"personal": ["email"]})


def is_found(text):
    return bool(value_search.containing(Operation.objects.all(), str(text)))


@pytest.mark.parametrize("id", [987123, "A-987123", uuid4()], ids=lambda id: type(id).__name__)
def test_an_id_beside_an_object_is_shown_and_found(sync, id):
    sync.delay(id, SimpleNamespace(iban="DE0212030"))
    summary = argument_values.summary(Operation.objects.get())
    assert (str(id) in summary, is_found(id)) == (True, True)
    assert ("DE0212030" in summary, is_found("DE0212030")) == (False, False)


def test_personal_secret_and_large_arguments_stay_hidden(sync):
    sync.delay(7, "x" * 2000, "ann@example.com", password="hunter2222", note="It is hunter2222")
    row = Operation.objects.get()
    assert argument_values.named_of(row) == {
        "project": 7,
        **dict.fromkeys(("account", "email", "password"), "[hidden]"),
        "note": "It is [hidden]",
    }
    assert [is_found("ann@example.com"), is_found("hunter2222")] == [False, False]
    assert "ann@example.com" in Filter.of(row).payload(personal=True)["args"]


def test_a_mask_of_the_caller_applies(sync):
    sync.apply_async((7, 774411), argsrepr="(7, '***')")
    assert argument_values.named_of(Operation.objects.get()) == {
        "project": 7,
        "account": "[hidden]",
    }
    assert (is_found(7), is_found(774411)) == (True, False)
