"""Each failure runs its errbacks once, whichever process sends them, and however often."""

from unittest import mock

import pytest
from django.db.models.functions import Now

from operations import testing
from operations.celery.calls import errbacks
from operations.celery.dispatcher import endings
from operations.celery.tasks import declaration
from operations.models import Attempt, DeadLetter, Operation
from operations.store.ended import dead_letters
from tests.lab.durable import declare
from tests.lab.durable.callers import app

__all__ = ["app"]


@pytest.fixture
def told(app, broker):
    app.conf.result_backend = broker.url
    notes = []
    return notes, declare(app, lambda text: notes.append(text), name="tell")  # noqa: PLW0108


def failing(app, retries=0):
    def book(task):
        raise task.retry(exc=KeyError("seat"), countdown=0, max_retries=retries)

    return declare(app, book, name="book", bind=True)


def work():
    for _ in range(3):
        Operation.objects.filter(state="pending").update(not_before=Now(), due_at=Now())
        testing.drain(raise_errors=False)


def report_as_lost():
    """The dispatcher finds nothing of the last attempt, as after a kill."""
    call = Operation.objects.get(kind="celery:book")
    Attempt.objects.filter(operation=call, epoch=call.epoch).update(outcome="lost", details=None)
    Operation.objects.filter(pk=call.pk).update(announced=None, sent_at=None)
    endings.announce(list(declaration.tasks))
    work()


@pytest.mark.parametrize("retries", [0, 1])
def test_the_dispatcher_repeats_no_errback_of_the_worker(app, told, retries):
    notes, tell = told
    failing(app, retries).apply_async(link_error=[tell.si("customer"), tell.si("staff")])
    work()
    report_as_lost()
    assert notes == ["customer", "staff"]


def test_with_other_keys_it_would(app, told):
    notes, tell = told
    failing(app).apply_async(link_error=tell.si("refund"))
    work()
    with mock.patch.object(errbacks, "keys_of", return_value="other"):
        report_as_lost()
    assert notes == ["refund"] * 2


def test_a_replay_that_fails_runs_the_errback_again(app, told):
    notes, tell = told
    failing(app).apply_async(link_error=tell.si("refund"))
    work()
    assert dead_letters.replay(DeadLetter.objects.get().pk, by=None)
    work()
    report_as_lost()
    assert notes == ["refund"] * 2


def test_the_calls_of_an_inline_errback_do_not_shift_the_keys(app, told):
    notes, tell = told
    inline = declare(app, lambda _request, _error, _traceback: tell.delay("inline"), name="inline")
    failing(app).apply_async(link_error=[inline.s(), tell.si("refund")])
    work()
    report_as_lost()
    assert notes.count("refund") == 1


def test_an_errback_swallows_no_link_to_the_same_task(app, told):
    """The first attempt fails and is lost before that is stored. The second succeeds."""
    notes, tell = told
    errors = [KeyError("seat")]

    def book():
        if errors:
            raise errors.pop()

    links = {"link": tell.si("receipt"), "link_error": tell.si("refund")}
    declare(app, book, name="book").apply_async(**links)
    [[payload]] = Operation.objects.values_list("payload")
    work()
    DeadLetter.objects.all().delete()
    Attempt.objects.all().delete()
    Operation.objects.filter(kind="celery:book").update(
        state="pending", payload=payload, error=None, finished_at=None, due_at=Now()
    )
    work()
    assert notes == ["refund", "receipt"]
