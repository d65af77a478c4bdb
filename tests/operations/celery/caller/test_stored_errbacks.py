"""An errback stays inline only if it takes the error and has none of Sekali's options.

``tests/host/test_supported_versions.py`` repeats this on Celery 5.6.
"""

import json

import pytest
from celery import chord
from celery.exceptions import ChordError
from django.contrib.auth.models import Group

from operations.definitions import registry
from operations.models import DeadLetter, Operation
from tests.lab.durable import declare
from tests.lab.durable.canvas_app import tasks
from tests.lab.durable.worker_child import child

__all__ = ["child", "tasks"]

ATOMIC = {"atomic": True}


def failing(app, **options):
    def invite(email):
        error = LookupError("no template", 7)
        error.language = "fi"
        raise error

    return declare(app, invite, name="invite", **options)


def listening(app, **options):
    """Return an errback as Celery's manual shows it, and the list of what it gets."""
    told = []

    def alert(request, error, traceback, *more):
        told.append((request, error, traceback, *more))

    return declare(app, alert, name="alert", **options), told


def work(child):
    for _ in range(3):
        child.work()


def states():
    return [(row.kind[7:], row.state) for row in Operation.objects.order_by("seq")]


def test_an_immutable_errback_is_a_call_with_its_options(child):
    def refund(order, reason):
        Group.objects.create(name=f"refund {order}")
        raise KeyError(reason)

    errback = declare(child.app, refund, name="refund", sekali=ATOMIC).si(7, "why")
    failing(child.app).apply_async(["ann"], link_error=errback)
    work(child)
    assert states() == [("invite", "dead"), ("refund", "dead")]
    assert not Group.objects.filter(name="refund 7").exists()


@pytest.mark.parametrize("sekali", [ATOMIC, {"rerun_lost": True}, {"resource": "pager"}])
def test_an_errback_with_options_is_a_call_that_gets_the_failure(child, locks, sekali):
    alert, told = listening(child.app, sekali=sekali)
    options = {"link_error": alert.s("sales"), "headers": {"shop": "north"}}
    result = failing(child.app).apply_async(["ann"], **options)
    work(child)
    assert states() == [("invite", "dead"), ("alert", "done")]
    ((request, error, traceback, team),) = told
    assert (request.id, request.task, request.args) == (result.id, "invite", ["ann"])
    assert (request.shop, repr(error), team) == ("north", "LookupError('no template', 7)", "sales")
    assert "raise error" in traceback


@pytest.mark.parametrize("options", [{}, {"sekali": False}])
def test_an_errback_without_options_gets_the_exception_itself(child, options):
    alert, told = listening(child.app, **options)
    failing(child.app).apply_async(["ann"], link_error=alert.s())
    work(child)
    assert (states(), told[0][1].language) == ([("invite", "dead")], "fi")


def test_an_errback_that_takes_only_the_id_still_gets_it(child):
    told = []
    alert = declare(child.app, lambda id: told.append([id]), name="alert", sekali=ATOMIC)
    result = failing(child.app).apply_async(["ann"], link_error=alert.s())
    work(child)
    assert told == [[result.id]]


def test_a_retry_gets_the_failure_again_and_operators_see_no_personal_argument(child):
    told = []

    def alert(request, error, traceback):
        told.append((request.args, type(error)))
        raise OSError("The pager is down.")

    retrying = {"autoretry_for": (OSError,), "max_retries": 1, "default_retry_delay": 0}
    errback = declare(child.app, alert, name="alert", sekali=ATOMIC, **retrying).s()
    invite = failing(child.app, sekali={"personal": ["email"]})
    invite.apply_async(["ann@example.com"], link_error=errback)
    work(child)
    assert told == [(["ann@example.com"], LookupError)] * 2
    row = DeadLetter.objects.get(kind="celery:alert").operation
    assert "ann@" in repr(row.payload)
    assert "ann@" not in repr(registry.get(row.kind).shown(row.payload))


def test_an_ordinary_call_of_an_errback_keeps_its_arguments(child):
    alert, told = listening(child.app, sekali=ATOMIC)
    failing(child.app).apply_async(["ann"], link_error=alert.s())
    work(child)
    alert.delay({"headers": None}, {"exc_type": "KeyError"}, "text")
    work(child)
    assert told[1] == ({"headers": None}, {"exc_type": "KeyError"}, "text")


def test_an_errback_whose_serializer_cannot_carry_the_failure_still_runs(child):
    child.app.conf.accept_content = ["json", "pickle"]
    alert, told = listening(child.app, sekali=ATOMIC)
    failing(child.app, serializer="pickle").apply_async([{1, 2}], link_error=alert.s())
    with pytest.warns(RuntimeWarning, match="alert is called inline"):
        work(child)
    assert list(told[0][0].args) == [{1, 2}]


@pytest.mark.parametrize(
    ("added", "seen"), [("ch_1", {"pk": 1, "charge": "ch_1"}), (Group(), {"pk": 1})]
)
def test_an_errback_is_a_call_whatever_the_task_has_added_to_an_argument(child, added, seen):
    def pay(order):
        order["charge"] = added
        raise KeyError

    alert, told = listening(child.app, sekali=ATOMIC)
    declare(child.app, pay, name="pay").apply_async([{"pk": 1}], link_error=alert.s())
    work(child)
    assert (states(), told[0][0].args) == ([("pay", "dead"), ("alert", "done")], [seen])


class Declined(Exception):
    def __init__(self, status, reason):
        super().__init__(reason)
        self.status = status

    def __reduce__(self):
        return Declined, (self.status, *self.args)

    def __str__(self):
        return f"{self.status} {self.args[0]}"


class OutOfStock(Exception):
    def __init__(self, product):
        super().__init__(f"no {product} left")


@pytest.mark.parametrize(
    "raised",
    [
        json.JSONDecodeError("Expecting value", "<html>", 0),
        Declined(402, "no funds"),
        OutOfStock("tea"),
        Group.DoesNotExist("gone"),
        Exception("plain"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_stored_errbacks_error_keeps_its_class_and_can_be_printed(child, raised):
    def fetch():
        raise raised

    alert, told = listening(child.app, sekali=ATOMIC)
    declare(child.app, fetch, name="fetch").apply_async(link_error=alert.s())
    work(child)
    ((_, error, _),) = told
    assert isinstance(error, type(raised))
    assert (repr(error), str(error)) == (repr(raised), raised.args[0])


def test_the_errback_of_a_chord_is_a_call_too(tasks):
    alert, told = listening(tasks.app, sekali=ATOMIC)
    tasks.broken = {"a"}
    result = chord(tasks.parts("ab"), tasks.body.s().on_error(alert.s())).delay()
    tasks.work()
    ((request, error, _),) = told
    assert (request.id, type(error), states()[-1]) == (result.id, ChordError, ("alert", "done"))
