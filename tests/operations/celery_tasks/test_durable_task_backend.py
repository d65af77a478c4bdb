"""What programs of release 0.4 rely on when ``DurableTask`` has a result backend."""

from functools import partial
from unittest import mock

import pytest
from celery import Celery, group
from celery.exceptions import Reject
from django.contrib.auth.models import Group
from kombu.exceptions import EncodeError

from operations import testing
from operations.celery import DurableTask
from operations.models import Operation
from tests.operations.celery_tasks import declare
from tests.operations.celery_tasks.conftest import closing


@pytest.fixture
def app(db, broker):
    Group.objects.all().delete()  # the roles of operators
    with closing(Celery("shop", task_cls=DurableTask, set_as_current=False, fixups=[])) as app:
        app.conf.update(broker_url=broker.url, result_backend=broker.url)
        yield app


@pytest.fixture
def atomic(app):
    return partial(declare, app, sekali={"atomic": True})


def create(name):
    return Group.objects.create(name=name).name


def names():
    return set(Group.objects.values_list("name", flat=True))


def test_get_raises_in_the_calling_transaction(atomic):
    result = atomic(create).delay("red")
    with pytest.raises(RuntimeError, match="inside the transaction"):
        result.get(timeout=1)
    testing.drain()
    assert result.get() == "red"


def test_the_state_needs_neither_a_dispatcher_nor_the_backends_copy(app, atomic):
    task = atomic(create)
    revoked, done = task.delay("revoked"), task.delay("done")
    revoked.revoke()
    testing.drain()
    app.backend.forget(done.id)
    assert (revoked.state, task.AsyncResult(done.id).result) == ("REVOKED", "done")


def test_on_success_and_a_custom_call_commit_once_with_the_task(atomic):
    class Audited(DurableTask):
        def __call__(self, name):
            create("before")
            return super().__call__(name)

        def on_success(self, *_):
            create("after")

    result = atomic(create, base=Audited).delay("task")
    testing.drain(crash=True)
    assert (result.get(), names()) == ("task", {"before", "task", "after"})


@pytest.mark.parametrize("hook", ["__call__", "on_success"])
def test_an_error_of_such_a_hook_rolls_the_task_back(app, atomic, hook):
    def refuse(self, name, *_):
        if hook == "__call__":
            self.run(name)
        raise Reject

    result = atomic(create, base=type("Strict", (DurableTask,), {hook: refuse})).delay("task")
    testing.drain(raise_errors=False)
    assert (result.state, names()) == ("FAILURE", set())
    assert app.AsyncResult(result.id).state != "SUCCESS"


def test_a_result_that_the_backend_cannot_take_rolls_the_task_back(atomic):
    result = atomic(lambda: Group.objects.create(name="task")).delay()
    testing.drain(raise_errors=False)
    assert (type(result.result), names()) == (EncodeError, set())


def test_a_backend_that_is_down_gets_the_success_later(app, atomic):
    result = atomic(create).delay("once")
    with mock.patch.object(app.backend, "store_result", side_effect=OSError("down")):
        testing.drain()
    assert (Operation.objects.get().state, names()) == ("pending", {"once"})
    testing.drain(skip_waits=True)
    assert result.get() == app.AsyncResult(result.id).result == "once"


def test_the_row_decides_the_result(app):
    echo = declare(app, lambda value: value)
    for value in ("first", "second"):
        echo.apply_async([value], task_id="again")
        testing.drain()
    assert echo.AsyncResult("again").get() == "second"
    with mock.patch.object(app.backend, "get_task_meta", side_effect=OSError("down")):
        assert echo.AsyncResult("again").get() == "second"


def test_a_group_of_tasks_that_ignore_their_results_ends(app):
    quiet = declare(app, lambda: None, ignore_result=True)
    result = group(quiet.s(), quiet.s()).delay()
    testing.drain()
    assert result.get(timeout=5) == [None, None]


def test_the_backend_has_what_json_cannot_take(app):
    app.conf.update(result_serializer="pickle", accept_content=["json", "pickle"])
    typed = declare(app, lambda: {1: (2, 3)}, name="typed").delay()
    large = declare(app, lambda: "x" * 2_000_000, name="large").delay()
    testing.drain()
    assert typed.get() == {1: (2, 3)}
    down = mock.patch.object(app.backend, "get_task_meta", side_effect=OSError("down"))
    with down, pytest.raises(OSError, match="down"):
        large.get()
    assert len(large.get()) == 2_000_000
