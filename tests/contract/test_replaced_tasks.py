"""The client of a task that has replaced itself sees how the replacement stands."""

import pytest
from celery import VERSION, chord, group
from celery.exceptions import Ignore
from django.db import transaction
from django.db.models.functions import Now

from operations import Handle, Refused
from operations.api import waiting
from operations.celery.canvas.body import Body
from operations.models import IdempotencyRecord, Operation
from tests.lab.jobs import Tasks, act_as_child

SHAPES = {
    "task": lambda step, word: step(word),
    "chain": lambda step, word: step("a") | step(word) | step("z"),
    "group": lambda step, word: group(step(word), step("z")),
    "chord": lambda step, word: chord([step(word) | step("a"), step("b")], step("c") | step("z")),
    "chain with a group": lambda step, word: step(word) | group(step("a"), step("z")),
    "replaced again": lambda step, word: step("again") | step(word) | step("again"),
}
if VERSION < (5, 7):  # no call of a final group inherits the task id, so the manual adds a task
    SHAPES["chain with a group"] = lambda step, word: (
        step(word) | group(step("a"), step("b")) | step("z")
    )


@pytest.fixture
def tasks(durable_app, database, broker, monkeypatch):
    act_as_child(monkeypatch)
    durable_app.conf.result_backend = broker.url
    return Tasks(durable_app)


@pytest.fixture
def replaced(tasks, site):
    """Submits a request whose task replaces itself, and returns the URL of its status."""

    @tasks.declare(for_task={"bind": True})
    def step(self, word):
        if word == "again":
            return self.replace(step.si("x") | step.si("y"))
        if word == "aside":
            (step.si("dead") | step.si("z")).delay()
        errors = {"dead": ValueError(), "failed": Refused("full", "No room."), "ignored": Ignore()}
        if word in errors:
            raise errors[word]
        return word

    def submit(shape, word, **options):
        @tasks.declare(for_task={"bind": True, **options})
        def start(self):
            return self.replace(SHAPES[shape](step.si, word))

        site.serve(start)
        location = site.post()["Location"]
        tasks.work()
        return location

    return submit


def next_call():
    return Operation.objects.filter(state="pending").order_by("seq").first()


def first_handle():
    return Handle(Operation.objects.earliest("seq").id)


def finish(tasks):
    while call := next_call():
        tasks.attempt(call)


@pytest.mark.in_ci("task-*", "chord-*")
@pytest.mark.slow
@pytest.mark.parametrize("ending", ["done", "dead"])
@pytest.mark.parametrize("shape", SHAPES)
def test_the_status_is_open_until_the_replacement_has_ended(tasks, site, replaced, shape, ending):
    location = replaced(shape, ending)
    status = site.get(location)
    while call := next_call():
        assert (status.json()["state"], site.post().status_code) == ("pending", 202)
        assert site.get(location, HTTP_IF_NONE_MATCH=status["ETag"]).status_code == 304
        tasks.attempt(call)
        before, status = status, site.get(location, HTTP_IF_NONE_MATCH=status["ETag"])
        assert status.json()["version"] > before.json()["version"]
    shown = status.json()
    assert (shown["state"], shown) == (ending, site.post().json())
    celerys = tasks.app.AsyncResult(shown["task_id"])
    assert celerys.successful() == (ending == "done")
    assert shown["result"] == (celerys.result if ending == "done" else None)


def test_a_request_waits_for_the_replacement(tasks, site, replaced, monkeypatch, settings):
    settings.SEKALI_MAX_WAIT = 600
    replaced("chain", "failed")
    monkeypatch.setattr(waiting.stopping, "wait", lambda _: tasks.work())
    shown = site.post(HTTP_PREFER="wait=600", **{"wsgi.multithread": True}).json()
    assert (shown["state"], shown["error"]["code"]) == ("failed", "full")


def test_a_list_and_a_refused_cancellation_show_the_replacements_state(site, replaced):
    location = replaced("chain", "b")
    assert [each["state"] for each in site.get("/api/operations").json()["results"]] == ["pending"]
    refusal = site.cancel(location)
    assert (refusal.status_code, refusal.json()["state"]) == (409, "pending")
    Handle(next_call().id).cancel()
    assert site.get(location).json()["state"] == "cancelled"


@pytest.mark.parametrize("shape", ["task", "chain", "group"])
@pytest.mark.parametrize("by", ["client", "handle"])
def test_a_cancellation_reaches_the_replacement(site, replaced, shape, by):
    location = replaced(shape, "b", sekali={"cancellable": True})
    if by == "client":
        assert site.cancel(location).status_code == 200
    else:
        assert first_handle().cancel()
    assert (site.get(location).json()["state"], next_call()) == ("cancelled", None)


@pytest.mark.parametrize(("ending", "result"), [("done", "z"), ("dead", None)])
def test_a_handle_follows_the_replacement(tasks, replaced, ending, result):
    replaced("chain", ending)
    with pytest.raises(TimeoutError):
        first_handle().wait(0)
    finish(tasks)
    handle = first_handle()
    assert (handle.state, handle.result, handle.cancel()) == (ending, result, False)
    assert handle.kind == Operation.objects.earliest("seq").kind


@pytest.mark.parametrize("first", ["returns", "returns a value", "raises"])
def test_a_handle_follows_a_separate_retry(tasks, settings, first):
    settings.SEKALI_RESULT_LIMIT = 100
    tasks.app.conf.result_backend = None

    @tasks.declare(for_task={"bind": True})
    def poll(self):
        if self.request.retries:
            return "ready" * 100
        retry = self.retry(exc=ValueError(), countdown=60, throw=False)
        if first == "raises":
            Operation.objects.filter(state="pending").update(sent_at=Now())
            raise retry
        return "not yet" if first == "returns a value" else None

    row = tasks.attempt(tasks.call(poll))
    assert (row.state, first_handle().state) == (
        "failed" if first == "raises" else "done",
        "pending",
    )
    Operation.objects.filter(state="pending").update(not_before=Now(), due_at=Now())
    finish(tasks)
    assert first_handle().wait(0) == "ready" * 100


def test_a_later_call_with_the_same_task_id_is_no_successor(tasks):
    @tasks.declare()
    def greet():
        return "hello"

    greet.apply_async(task_id="greeting")
    finish(tasks)
    greet.apply_async(task_id="greeting")
    handle = first_handle()
    assert (handle.result, handle.cancel(), bool(next_call())) == ("hello", False, True)


def test_a_handle_does_not_wait_for_a_replacement_in_its_own_transaction(tasks):
    @tasks.declare(for_task={"bind": True})
    def start(self, again):
        return self.replace(start.si(False).set(countdown=3600)) if again else None

    tasks.attempt(tasks.call(start, True))
    with transaction.atomic(), pytest.raises(RuntimeError, match="cannot return"):
        Operation.objects.filter(state="pending").update(priority=0)
        first_handle().wait(5)


@pytest.mark.parametrize(("word", "result"), [("aside", "z"), ("ignored", None)])
def test_only_the_last_link_gives_the_result(tasks, site, replaced, word, result):
    location = replaced("chain", word)
    finish(tasks)
    shown = site.get(location).json()
    assert (shown["state"], shown["result"]) == ("done", result)


def test_a_task_that_ignores_its_result_shows_none_of_its_replacement(tasks, site, replaced):
    location = replaced("task", "internal", ignore_result=True)
    assert site.get(location).json()["state"] == "pending"
    finish(tasks)
    shown = site.get(location).json()
    assert (shown["state"], shown["result"]) == ("done", None)


def test_a_replacement_without_rows_gives_done(site, replaced):
    location = replaced("chain", "b")
    IdempotencyRecord.objects.filter(operation=next_call()).delete()
    next_call().delete()
    assert site.get(location).json()["state"] == "done"


def test_a_chord_is_open_until_its_body_is_stored(tasks, site, replaced, monkeypatch):
    monkeypatch.setattr(Body, "send", lambda *_, **__: None)
    location = replaced("chord", "b")
    finish(tasks)
    assert site.get(location).json()["state"] == "pending"
