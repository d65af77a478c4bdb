"""A task returns while its result backend or its broker is away. The test plays the dispatcher."""

import logging
import math
import time
from contextlib import contextmanager
from datetime import date, timedelta
from fractions import Fraction
from unittest import mock

import pytest
import redis
from celery import Celery, Task, chain, chord, group
from celery.exceptions import SoftTimeLimitExceeded
from django.contrib.auth.models import Group, User
from django.db.models.functions import Now
from kombu.exceptions import OperationalError

from operations import Handle, testing
from operations.celery import make_durable
from operations.celery.calls import own_connection, publishing, report, running
from operations.celery.canvas import overdue
from operations.celery.child import reporting
from operations.celery.dispatcher import successes
from operations.models import Chord, DeadLetter, Operation, UnreportedSuccess
from operations.operators.diagnostics.doctor.unreported import check_unreported_results
from operations.operators.erasure import personal_data, text_search
from operations.operators.erasure.personal_text import PersonalText
from operations.operators.erasure.text_erasure import TextErasure
from operations.store import neutralizing
from operations.store.accepting import deployments
from operations.store.ending import unreported
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.durable import declare
from tests.lab.durable.applications import closing
from tests.lab.durable.backend_faults import REFUSED, configured, down
from tests.lab.durable.canvas_app import tasks
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST
from tests.operations.operators.dead_letters.pages import read

pytestmark = pytest.mark.slow

__all__ = ["chief", "staff", "tasks"]


@pytest.fixture(autouse=True)
def _as_in_worker(monkeypatch):
    """Let ``drain()`` ask the servers before it sends a link, as a worker does."""
    in_worker = mock.Mock(wraps=running, current=running.current, is_in_worker=lambda: True)
    monkeypatch.setattr(reporting, "running", in_worker)


def dispatch():
    UnreportedSuccess.objects.update(due_at=Now())
    successes.report_due()


def stored(app, result):
    return app.backend.get_task_meta(result.id, cache=False)


def call_states():
    return set(Operation.objects.values_list("state", flat=True))


@pytest.mark.quick
@pytest.mark.parametrize("is_atomic", [False, True])
def test_the_call_is_done_and_its_result_follows(tasks, is_atomic):
    app, seen = tasks.app, []
    app.conf.result_extended = True

    class Hooked(Task):
        def on_success(self, *_):
            seen.append("on_success")

    def charge(card):
        seen.append("run")
        return {"day": date(2030, 1, 2)}

    task = declare(app, charge, base=Hooked, sekali={"atomic": is_atomic})
    result = task.apply_async(["visa"], link=tasks.body.s(), link_error=tasks.errback.s())
    with down(app):
        testing.drain()
        dispatch()
    (finding,) = check_unreported_results()
    assert "was ConnectionError." in finding.action
    assert (call_states(), stored(app, result)["status"]) == ({"done"}, "PENDING")

    dispatch()
    tasks.work()
    meta = stored(app, result)
    assert (meta["result"], meta["args"]) == ({"day": date(2030, 1, 2)}, ["visa"])
    assert len(meta["children"]) == 1
    assert (seen, tasks.bodies, tasks.errors) == (["run", "on_success"], [meta["result"]], [])
    assert not list(check_unreported_results())


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (redis.ReadOnlyError("It is a replica."), "done"),
        (redis.TimeoutError(), "done"),
        (SoftTimeLimitExceeded(), "done"),
        (KeyError("bug"), "dead"),
        (redis.ResponseError("MISCONF Redis is unable to persist to disk."), "done"),
        (redis.ResponseError("WRONGTYPE Operation against a key"), "dead"),
    ],
)
def test_only_an_outage_lets_a_success_wait(tasks, error, state):
    tasks.part.delay("a")
    with mock.patch.object(tasks.app.backend, "store_result", side_effect=[error, None]):
        testing.drain(raise_errors=False)
    assert (call_states(), UnreportedSuccess.objects.count()) == ({state}, state == "done")
    assert all(letter.function_finished for letter in DeadLetter.objects.all())


@pytest.mark.parametrize("setting", ["maxmemory", "min-replicas-to-write"])
def test_a_server_that_refuses_writes_is_an_outage(tasks, setting):
    chord([tasks.part.si("secret")], tasks.body.s()).delay()
    tasks.part.apply_async(["first"], link=chord(tasks.parts("ab"), tasks.body.s()))
    with configured(tasks.app, setting, 1):
        testing.drain()
        reasons = [row.reason for row in UnreportedSuccess.objects.all()]
        dispatch()
        assert not publishing.is_backend_up(tasks.part)
    assert (call_states(), len(reasons), "celery-task" in str(reasons)) == ({"done"}, 2, False)
    dispatch()
    tasks.work()
    assert sorted(tasks.bodies) == [["a", "b"], ["secret"]]
    assert set(tasks.runs.values()) == {1}


@contextmanager
def without_its_master(app):
    client = app.backend.client
    with configured(app, "replica-serve-stale-data", "no"):
        client.replicaof("127.0.0.1", CLOSED_PORT)
        try:
            yield
        finally:
            client.replicaof("NO", "ONE")


def test_a_replica_without_its_master_is_an_outage(tasks):
    result = tasks.part.delay("a")
    tasks.part.apply_async(["first"], link=chord(tasks.parts("bc"), tasks.body.s()))
    with without_its_master(tasks.app):
        testing.drain()
        dispatch()
    assert (call_states(), UnreportedSuccess.objects.count()) == ({"done"}, 2)
    dispatch()
    tasks.work()
    assert (stored(tasks.app, result)["result"], tasks.bodies) == ("a", [["b", "c"]])


@pytest.mark.parametrize("method", ["get", "_set"])  # they have different retries
@pytest.mark.parametrize(
    ("seconds_left", "pause", "is_left_to_report"),
    [(math.inf, 3000, False), (6000, 1000, False), (6000, 3000, True)],
)
def test_the_backend_retries_within_a_share_of_the_time_limit(
    tasks, monkeypatch, method, seconds_left, pause, is_left_to_report
):
    backend = tasks.app.backend
    backend.always_retry = True
    backend.retry_policy = {"max_retries": 1, "interval_start": pause, "interval_max": pause}
    result = tasks.part.delay("a")
    monkeypatch.setattr(
        "celery.backends.base.get_exponential_backoff_interval", lambda *_: pause * 1000
    )
    monkeypatch.setattr("celery.backends.base.time", mock.Mock(wraps=time, sleep=mock.Mock()))
    monkeypatch.setattr("kombu.utils.functional.sleep", mock.Mock())
    monkeypatch.setattr(own_connection, "seconds_left", lambda: seconds_left)
    fails_once = {"wraps": getattr(backend, method), "side_effect": [REFUSED, mock.DEFAULT]}
    with mock.patch.object(backend, method, **fails_once):
        testing.drain()
    assert (call_states(), UnreportedSuccess.objects.exists()) == ({"done"}, is_left_to_report)
    dispatch()
    assert stored(tasks.app, result)["result"] == "a"


def test_the_task_itself_keeps_the_retries_of_the_backend(tasks, monkeypatch):
    backend = tasks.app.backend
    backend.always_retry = True
    monkeypatch.setattr(own_connection, "seconds_left", lambda: 0)

    def read_a_result():
        with mock.patch.object(backend, "get", side_effect=[REFUSED, None]):
            return backend.get_state("other")

    tasks.part.delay("installs the wrappers")
    result = declare(tasks.app, read_a_result).delay()
    testing.drain()
    assert stored(tasks.app, result)["result"] == "PENDING"


def test_without_the_rule_the_call_is_a_dead_letter(tasks):
    tasks.part.delay("a")
    with down(tasks.app), mock.patch.object(report, "is_unreachable", return_value=False):
        testing.drain(raise_errors=False)
    assert call_states() == {"dead"}


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_an_error_during_the_outage_keeps_its_name(tasks):
    tasks.broken = {"a"}
    tasks.part.delay("a")
    declare(tasks.app, lambda: object()).delay()  # noqa: PLW0108
    with down(tasks.app):
        testing.drain(raise_errors=False)
    letters = DeadLetter.objects.values_list("error_type", "function_finished")
    assert set(letters) == {("KeyError", None), ("EncodeError", True)}


def test_nothing_that_ends_an_open_call_ends_the_report(tasks):
    result = tasks.part.apply_async(["a"], expires=60)
    with down(tasks.app):
        testing.drain()
    assert not Handle(result.id).cancel()
    Operation.objects.get().history.all().delete()
    Operation.objects.all().delete()  # as after a short retention
    dispatch()
    assert (stored(tasks.app, result)["result"], tasks.runs) == ("a", {"a": 1})


@pytest.mark.parametrize("is_wiped", [False, True])
@pytest.mark.parametrize("failing", ["store_result", "client"])
def test_a_chord_goes_on(tasks, broker, failing, is_wiped):
    header = [tasks.part.si("a"), tasks.part.si("b").set(countdown=100)]
    chord(header, tasks.body.s().on_error(tasks.errback.s())).delay()
    testing.drain()
    backend = tasks.app.backend
    # With the second, the result is stored, and only Celery's count fails.
    broken = {"store_result": mock.Mock(side_effect=REFUSED if failing == "store_result" else None)}
    with down(tasks.app), mock.patch.multiple(backend, **broken):
        testing.drain(skip_waits=True)
    if is_wiped:
        broker.flush()
    dispatch()
    testing.drain()
    assert tasks.bodies == ([] if is_wiped else [["a", "b"]])  # from Celery's own count
    tasks.work()
    assert (tasks.bodies, tasks.errors, tasks.runs) == ([["a", "b"]], [], {"a": 1, "b": 1})


def test_a_chord_is_kept_for_a_link_that_waits(tasks, broker):
    late = tasks.part.si("x").set(countdown=100) | group(tasks.parts("bc"))
    chord([tasks.part.si("a"), late], tasks.body.s()).delay()
    testing.drain()
    with down(tasks.app):
        testing.drain(skip_waits=True)
    Chord.objects.update(due_at=Now())
    overdue.review()
    broker.flush()
    dispatch()
    tasks.work()
    assert tasks.bodies == [["a", ["b", "c"]]]


@contextmanager
def failing_half_way(app):
    with mock.patch.object(app.backend, "set_chord_size", side_effect=REFUSED):
        yield


@pytest.mark.parametrize("outage", [down, failing_half_way])
@pytest.mark.parametrize("way", ["link", "chain"])
def test_a_link_that_is_a_chord_is_sent_once(tasks, outage, way):
    link, first = chord(tasks.parts("abc"), tasks.body.s()), tasks.part.si("first")
    if way == "link":
        first.apply_async(link=link)
    else:
        (first | link).delay()
    with outage(tasks.app):
        testing.drain()
        dispatch()
    assert Operation.objects.get().state == "done"
    assert "With unsent links: 1." in next(check_unreported_results()).problem
    dying = mock.patch.object(unreported, "note_progress", side_effect=SystemExit)
    with dying, pytest.raises(SystemExit):
        dispatch()  # this dispatcher has sent the link
    dispatch()
    tasks.work()
    assert tasks.bodies == [["a", "b", "c"]]
    assert tasks.runs == {"first": 1, "a": 1, "b": 1, "c": 1}
    assert len({call.canvas["id"] for call in Operation.objects.all()}) == 1


def test_links_that_a_lost_attempt_has_sent_are_not_sent_again(tasks):
    first = tasks.part.si("first")
    first.apply_async(link=group(tasks.parts("ab")))
    with down(tasks.app):
        testing.drain()
    row = UnreportedSuccess.objects.get()
    dispatch()
    row.save()
    dispatch()
    keys = Operation.objects.exclude(pk=row.pk).values_list("record__key", flat=True)
    UnreportedSuccess.objects.all().delete()
    Operation.objects.filter(pk=row.pk).update(
        state="pending",
        payload=report.Report.read(row.report).call,
        finished_at=None,
        result=None,
        due_at=Now(),
        attempts=0,
    )
    tasks.work()
    assert (len(keys), tasks.runs) == (2, {"first": 2, "a": 1, "b": 1})


def test_only_the_links_that_failed_are_sent_later(tasks):
    """The task also shortens its chain, which only its request knows."""

    def first(self):
        del self.request.chain[0]
        return "value"

    plain = declare(tasks.app, lambda _: None, sekali=False)
    task = declare(tasks.app, first, bind=True).s().set(link=[tasks.body.s()])
    (task | plain.s() | tasks.part.si("never")).delay()
    with mock.patch.object(tasks.app.amqp, "send_task_message") as send:
        original = type(tasks.app.amqp)._create_task_sender(tasks.app.amqp)
        sent = []

        def publish(producer, name, message, **options):
            if name != plain.name:
                return original(producer, name, message, **options)
            sent.append(message.body)
            if len(sent) == 1:
                raise OperationalError("The broker is down.")
            return None

        send.side_effect = publish
        testing.drain()
        dispatch()
        tasks.work()
    assert (tasks.bodies, call_states(), len(sent)) == (["value"], {"done"}, 2)
    assert (list(sent[1][0]), sent[1][2]["chain"]) == (["value"], [])


def test_drain_needs_no_server_for_a_link_that_a_test_has_mocked(tasks, monkeypatch):
    monkeypatch.setattr(reporting, "running", running)
    plain = declare(tasks.app, lambda _: None, sekali=False)
    tasks.part.apply_async(["a"], link=plain.s())
    with broker_down(), mock.patch.object(plain, "apply_async") as send:
        testing.drain()
    assert (send.call_count, UnreportedSuccess.objects.count()) == (1, 0)


def test_a_link_that_is_not_durable_is_not_tried_while_redis_is_down(tasks):
    tasks.part.apply_async(["a"], link=declare(tasks.app, lambda _: None, sekali=False).s())
    with down(tasks.app):
        testing.drain()
    assert UnreportedSuccess.objects.get().has_links


@contextmanager
def broker_down():
    with mock.patch.object(publishing, "connect", side_effect=OperationalError("It is down.")):
        yield


@pytest.mark.parametrize("way", ["ignored", "prefork", "chain", "durable chain"])
def test_a_link_that_does_not_need_the_backend_goes_at_once(tasks, monkeypatch, way):
    plain = declare(tasks.app, lambda: None, sekali=False, ignore_result=way != "prefork")
    first = declare(tasks.app, lambda: None, name="first", ignore_result=True)
    links = {"chain": chain(plain.si(), plain.si()), "durable chain": chain(tasks.parts("ab"))}
    first.apply_async(link=links.get(way, plain.si()))
    monkeypatch.setattr("celery._state._task_join_will_block", way == "prefork")
    with down(tasks.app):
        testing.drain()
    assert not UnreportedSuccess.objects.filter(has_links=True).exists()
    assert call_states() == {"done"}
    assert tasks.runs == ({"a": 1, "b": 1} if way == "durable chain" else {})


def test_links_go_when_the_broker_is_back_although_results_still_wait(tasks):
    plain = declare(tasks.app, lambda: None, sekali=False, ignore_result=True)
    tasks.part.delay("a")
    for name in "bc":
        tasks.part.apply_async([name], link=plain.si())
    with down(tasks.app):
        with broker_down():
            testing.drain()
            dispatch()
        assert UnreportedSuccess.objects.filter(has_links=True).count() == 2
        dispatch()
    assert [row.has_links for row in UnreportedSuccess.objects.all()] == [False] * 3


def test_a_link_that_has_gone_out_in_part_leaves_a_letter(tasks):
    plain = declare(tasks.app, lambda: None, sekali=False)
    tasks.part.apply_async(["a"], link=chord([plain.si(), plain.si()], tasks.body.s()))
    with failing_half_way(tasks.app):
        testing.drain(raise_errors=False)
    letter = DeadLetter.objects.get()
    assert (letter.function_finished, letter.links_sent) == (True, "some")


def test_an_application_that_sends_in_its_own_way_leaves_a_letter(db, broker):
    class Tenants(Celery):
        def send_task(self, *args, **options):
            return super().send_task(*args, **options)

    with closing(Tenants("shop", set_as_current=False, fixups=[])) as app:
        make_durable(app)
        app.conf.update(broker_url=broker.url, result_backend=broker.url)
        task = declare(app, lambda *_: None)
        task.apply_async(link=chord([task.si()], task.si(), app=app))
        with failing_half_way(app):
            testing.drain(raise_errors=False)
    letter = DeadLetter.objects.get()
    assert (letter.function_finished, letter.links_sent) == (True, "none")


@pytest.mark.parametrize("is_atomic", [False, True])
def test_under_drain_a_task_is_done_too(db, broker, monkeypatch, is_atomic):
    with closing(Celery("shop", set_as_current=False, fixups=[])) as app:
        make_durable(app)
        app.conf.update(broker_url=broker.url, result_backend=broker.url)
        monkeypatch.setattr("celery._state._tls.current_app", app)
        create = declare(
            app, lambda name: Group.objects.create(name=name).name, sekali={"atomic": is_atomic}
        )
        result = create.apply_async(["first"], link=group(create.si("a"), create.si("b")))
        with down(app):
            testing.drain()
        assert Operation.objects.get().state == "done"
        dispatch()
        testing.drain()
        assert stored(app, result)["result"] == "first"
    assert Group.objects.filter(name__in=["first", "a", "b"]).count() == 3


def test_the_dispatcher_gives_up_after_result_expires(tasks, caplog):
    tasks.app.conf.result_expires = timedelta(hours=2)
    result = tasks.part.delay("a")
    with down(tasks.app):
        testing.drain()
    row = UnreportedSuccess.objects.get()
    assert row.expires_at - row.created_at == timedelta(hours=2)
    UnreportedSuccess.objects.update(expires_at=Now())
    with caplog.at_level(logging.ERROR):
        dispatch()
    assert "success_never_reported" in caplog.text
    assert (stored(tasks.app, result)["status"], call_states()) == ("PENDING", {"done"})
    (finding,) = check_unreported_results()
    assert finding.advice
    assert "given up reporting 1 task" in finding.problem


def test_links_that_were_given_up_are_reported_until_their_call_is_pruned(tasks, chief):
    result = tasks.part.apply_async(["a"], link=group(tasks.parts("bc")), owner=User.objects.get())
    id = Handle(result.id).id
    with down(tasks.app):
        testing.drain()
    UnreportedSuccess.objects.update(expires_at=Now())
    successes.report_due()
    unreported.postpone(id, 0, "A dispatcher that was slow")
    successes.report_due()
    tasks.work()
    row = UnreportedSuccess.objects.get()
    assert (tasks.runs, row.report, row.reason) == ({"a": 1}, "", "ConnectionError")
    assert personal_data.unsettled(User.objects.get().pk) == 0
    assert "links were never sent" in read(chief, f"{LIST}{id}/change/")
    assert "links of 1 were never sent" in read(chief, LIST.replace("operation/", "overview/"))

    tasks.part.delay("d")
    with down(tasks.app):
        testing.drain()
    waiting, given_up = check_unreported_results()
    assert waiting.problem.startswith("1 task has succeeded, and waits")
    assert (given_up.advice, given_up.page) == (False, ("operation", str(id)))
    successes.report_due()
    UnreportedSuccess.objects.update(expires_at=Now() - timedelta(hours=25))
    unreported.prune()
    assert [finding.advice for finding in check_unreported_results()] == [True]
    Operation.objects.get(pk=id).history.all().delete()
    Operation.objects.filter(pk=id).delete()
    unreported.prune()
    assert not list(check_unreported_results())


def test_a_forgotten_result_is_not_stored(tasks):
    result = tasks.part.delay("a")
    with down(tasks.app):
        testing.drain()
    result.forget()
    dispatch()
    assert stored(tasks.app, result)["status"] == "PENDING"
    assert not UnreportedSuccess.objects.exists()


def test_a_report_that_fails_holds_up_no_other(tasks):
    first, second = tasks.part.delay("a"), tasks.part.delay("b")
    with down(tasks.app):
        testing.drain()
    UnreportedSuccess.objects.filter(pk=Handle(first.id).id).update(report="{}")
    dispatch()
    assert stored(tasks.app, second)["result"] == "b"
    assert "TypeError" in next(check_unreported_results()).action


def test_another_deployment_reports_it_only_after_adopting_it(tasks, settings):
    result = tasks.part.delay("a")
    with down(tasks.app):
        testing.drain()
    settings.SEKALI_DEPLOYMENT = "other"
    dispatch()
    assert stored(tasks.app, result)["status"] == "PENDING"
    deployments.adopt(*deployments.adoptable())
    dispatch()
    assert stored(tasks.app, result)["result"] == "a"


def test_the_pages_show_what_waits(tasks, chief):
    result = tasks.part.delay("a")
    with down(tasks.app):
        testing.drain()
    assert "1 task has succeeded, and waits" in read(chief, LIST.replace("operation/", "overview/"))
    assert "Its result waits" in read(chief, f"{LIST}{Handle(result.id).id}/change/")


def test_a_neutralized_copy_sends_no_link(tasks):
    tasks.part.apply_async(["first"], link=group(tasks.parts("ab")))
    with down(tasks.app):
        testing.drain()
    neutralizing.cancel_all()
    dispatch()
    assert Operation.objects.count() == 1


def test_an_erasure_knows_of_a_result_that_waits(tasks, django_user_model):
    user, text = django_user_model.objects.create(username="ada"), PersonalText(["ada@example.com"])
    result = declare(tasks.app, lambda: "ada@example.com").apply_async(owner=user)
    with down(tasks.app):
        testing.drain()
    left = TextErasure(text, text_search.search(text)).left
    assert left == {"in results that wait for their backend": [f"call {Handle(result.id).id}"]}
    assert personal_data.unsettled(user.pk) == 1
    dispatch()
    assert personal_data.unsettled(user.pk) == 0


def test_only_a_worker_of_the_project_reports_what_is_pickled(tasks, monkeypatch):
    app = tasks.app
    app.conf.update(accept_content=["json", "pickle"], result_serializer="pickle")
    half = declare(app, lambda: Fraction(1, 2), serializer="pickle")
    result = half.apply_async(link=group(tasks.parts("ab")))
    with down(app):
        testing.drain()
    dispatch()
    assert stored(app, result)["status"] == "PENDING"
    monkeypatch.setattr(running, "workers", {app})
    dispatch()
    assert (stored(app, result)["result"], Operation.objects.count()) == (Fraction(1, 2), 3)
