"""What is stored for each way in which a task can wait, retry, fail or be lost."""

import signal
import sys
from datetime import timedelta
from functools import partial

import pytest
from celery.exceptions import Ignore, Retry, WorkerLostError
from django.contrib.auth.models import Group
from django.db import transaction
from django.urls import reverse
from django.utils import timezone

from operations import Dependency, DependencyError, NotReady, Refused, testing
from operations.celery import make_durable
from operations.celery.dispatcher import dispatching, endings
from operations.celery.tasks import declaration
from operations.dependencies import BreakerPolicy, dependency
from operations.models import DeadLetter, Operation
from operations.store.ending import rescue
from operations.store.housekeeping import ledger_totals
from operations.store.waiting import outbox
from tests.lab.durable import declare
from tests.lab.durable.worker_child import attempts, child, claim, replay

__all__ = ["child"]

pytestmark = pytest.mark.slow


@pytest.fixture
def task(app_with_db):
    return lambda **options: partial(declare, app_with_db, **options)


def test_a_wait_keeps_the_arguments_of_a_retry_and_its_chain(task):
    seen, errors = [], []

    @task(bind=True, max_retries=1)
    def fetch(self, page):
        seen.append((page, self.request.retries))
        if page == 1:
            raise self.retry([2], exc=NotReady(1))  # a changed call needs a real retry
        if len(seen) < 4:
            raise NotReady(1)
        return page

    errback = task(name="errback")(lambda *given: errors.append(given))
    result = (fetch.s(1).on_error(errback.s()) | task(name="next")(lambda page: -page).s())()
    testing.drain(skip_waits=True)
    assert (seen, errors, result.get()) == ([(1, 0), (2, 1), (2, 1), (2, 1)], [], -2)


@pytest.mark.parametrize(
    ("given", "hours"),
    [({}, 2), ({"countdown": 1}, 2), ({"countdown": 10800, "throw": False}, 3), ({"eta": 4}, 4)],
)
def test_only_an_explicit_countdown_makes_a_wait_longer(task, given, hours):
    when = {"eta": timezone.now() + timedelta(hours=given["eta"])} if "eta" in given else given

    @task(bind=True, max_retries=0, default_retry_delay=86400)
    def fetch(self):
        raise self.retry(exc=NotReady(timedelta(hours=2)), **when)

    result = fetch.delay()
    testing.drain()
    row = Operation.objects.get()
    assert round((row.not_before - row.started_at) / timedelta(hours=1)) == hours
    assert (result.state, row.attempts) == ("RETRY", 0)


def test_link_error_runs_once_when_a_call_has_waited_too_long(task, settings):
    settings.SEKALI_DEFER_LIMIT, told = 1000, []

    @task()
    def fetch():
        raise NotReady(600)

    result = fetch.apply_async(link_error=task(name="errback")(lambda _: told.append(1)).s())
    for _ in range(3):
        testing.drain(skip_waits=True, raise_errors=False)
        endings.announce(list(declaration.tasks))
    assert (result.state, told) == ("FAILURE", [1])


@pytest.mark.parametrize("error", [NotReady(1), Refused("closed")])
def test_an_exception_that_autoretry_for_names_uses_retries(task, error):
    @task(autoretry_for=(type(error),), max_retries=1)
    def fetch():
        raise error

    fetch.delay()
    testing.drain(skip_waits=True, raise_errors=False)
    assert attempts() == [("retry", type(error).__name__), ("dead", type(error).__name__)]


def test_a_wrong_entry_in_autoretry_for_does_not_fail_a_task_that_raises_nothing(task):
    result = task(name="fetch", autoretry_for=((OSError, KeyError), "Timeout"))(lambda: 1).delay()
    testing.drain()
    assert result.state == "SUCCESS"


def test_not_ready_fails_a_call_that_is_not_stored(task):
    @task()
    def fetch():
        raise NotReady(1)

    result = task(name="outer")(lambda: fetch.apply().state).delay()
    with pytest.warns(RuntimeWarning, match="ignores the meaning of NotReady"):
        testing.drain()
    assert result.get() == "FAILURE"


@pytest.mark.parametrize(("throws", "kept"), [((), ["tea"]), ((Refused,), [])])
def test_a_refusal_erases_the_arguments_only_if_it_is_in_throws(task, throws, kept):
    @task(throws=throws)
    def buy(sku):
        raise Refused("sold_out")

    result = buy.delay("tea")
    testing.drain()
    row = Operation.objects.get()
    assert (result.result.code, row.error["code"]) == ("sold_out", "sold_out")
    assert row.payload["args"] == kept


@pytest.mark.quick
def test_the_dispatcher_holds_calls_while_their_dependency_is_down(child, locks, monkeypatch):
    monkeypatch.setattr(dependency, "_registered", {})
    policy = BreakerPolicy(minimum=1, window=600, cooldown=600, longest_cooldown=600)
    bank = Dependency("bank", connect_timeout=1, total_timeout=60, breaker=policy)
    with pytest.raises(DependencyError), bank.call():
        raise DependencyError("bank")
    for name in ("bank", "courier"):
        task = declare(child.app, lambda: None, name=name, sekali={"dependencies": [name]})
        outbox.run_now([child.call(task, using={"countdown": 600}).id])
    dispatching.step()
    assert Operation.objects.get(sent_at=None).kind == "celery:bank"


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize("throw", [False, True])
def test_an_uncounted_retry_survives_a_rollback(task, is_atomic, throw):
    seen = []

    @task(bind=True, sekali={"atomic": is_atomic})
    def throttled(self):
        seen.append(self.request.retries)
        if len(seen) == 1:
            with transaction.atomic():
                self.request.retries -= 1
                raise self.retry(throw=throw)

    throttled.delay()
    testing.drain(skip_waits=True)
    assert (seen, Operation.objects.get().attempts) == ([0, 0], 2)


def test_a_retry_without_exc_counts_as_an_error_only_while_one_is_handled(child):
    @child.declare(for_task={"bind": True, "max_retries": 2})
    def poll(self):
        if not self.request.retries:
            self.retry()
        try:
            raise DependencyError("bank")
        except DependencyError:
            self.retry()

    poll.delay()
    testing.drain(skip_waits=True, raise_errors=False)
    assert [name for _, name in attempts()] == [
        "Retry",
        "DependencyError",
        "MaxRetriesExceededError",
    ]
    counted = {labels[1:] for labels in ledger_totals.totals()["attempts"]}
    assert counted == {
        ("retry", "", ""),
        ("retry", "dependency", "bank"),
        ("dead", "dependency", "bank"),
    }


@pytest.mark.parametrize(("is_sent", "rows"), [(False, ["done"]), (True, ["failed", "done"])])
def test_a_raised_retry_that_does_not_throw_runs_once_and_is_no_success(child, is_sent, rows):
    @child.declare(unique="one", for_task={"bind": True})
    def download(self):
        if not self.request.retries:
            retry = self.retry(exc=OSError("down"), countdown=0, throw=False)
            assert Operation.objects.count() == 2  # so it would outlast a hard time limit
            if is_sent:
                Operation.objects.filter(state="pending").update(sent_at=timezone.now())
            raise retry

    result = download.delay()
    child.work()
    testing.drain(skip_waits=True)
    assert list(Operation.objects.order_by("seq").values_list("state", flat=True)) == rows
    assert (attempts(), result.state) == ([("retry", "OSError"), ("done", "")], "SUCCESS")


@pytest.mark.quick
def test_a_retry_that_was_never_sent_is_a_dead_letter(task):
    @task()
    def download():
        raise Retry(exc=OSError("down"))

    download.delay()
    testing.drain(raise_errors=False)
    assert attempts() == [("dead", "OSError")]


@pytest.mark.parametrize("how", ["directly", "eagerly"])
def test_the_retry_of_an_inner_task_is_a_dead_letter_despite_other_calls(task, how):
    tell = task(name="tell")(lambda: None)
    upload = task(name="upload", bind=True)(lambda self: self.retry())

    @task()
    def export(file):
        tell.delay()
        return upload() if how == "directly" else upload.apply(throw=True)

    export.delay("a.csv")
    testing.drain(raise_errors=False)
    assert DeadLetter.objects.get().operation.payload["args"] == ["a.csv"]


def test_a_task_may_send_its_own_retry_after_that_of_an_inner_task(child):
    upload = declare(child.app, lambda self: self.retry(), name="upload", bind=True)

    @child.declare()
    def export():
        try:
            upload()
        except Retry:
            export.delay()
            raise Retry from None

    assert child.attempt(child.call(export)).state == "done"


@pytest.mark.parametrize(
    "meta",
    [ValueError("no video"), {"exc_type": "ValueError", "exc_message": ["no video"]}, "no video"],
)
def test_a_reported_failure_is_a_dead_letter(task, meta):
    @task(bind=True)
    def convert(self, file):
        self.update_state(state="FAILURE", meta=meta)
        raise Ignore

    result = convert.delay("a.mp4")
    testing.drain(raise_errors=False)
    letter = DeadLetter.objects.get()
    assert "its writes were kept" in letter.message
    assert letter.message.endswith("no video")
    assert (result.state, letter.operation.payload["args"]) == ("FAILURE", ["a.mp4"])
    assert "no video" in str(result.result)


REPORTS = {
    "update_state": lambda task, state, meta: task.update_state(state=state, meta=meta),
    "store_result": lambda task, state, meta: task.backend.store_result(
        task.request.id, meta, state, traceback=None
    ),
}


@pytest.mark.parametrize("has_backend", [False, True])
@pytest.mark.parametrize("how", REPORTS)
@pytest.mark.parametrize(
    ("state", "ending"), [("REVOKED", "failed"), ("FAILURE", "dead"), ("SKIPPED", "done")]
)
def test_an_ignored_task_ends_as_it_has_reported(
    app_with_db, task, broker, has_backend, how, state, ending
):
    app_with_db.conf.result_backend = broker.url if has_backend else None

    @task(bind=True, sekali={"atomic": True})
    def convert(self):
        Group.objects.create(name="converted")
        REPORTS[how](self, state, "later" if ending == "done" else ValueError("no video"))
        raise Ignore

    convert.delay()
    testing.drain(crash=True, raise_errors=False)
    call = Operation.objects.get()
    assert (call.state, Group.objects.count()) == (ending, 1)
    assert ending != "failed" or "no video" in call.error["detail"]


@pytest.mark.parametrize(
    ("error", "throws", "letter"),
    [
        (ValueError("expired"), (), "ValueError"),
        (ValueError("expired"), (ValueError,), "KeyError"),
        (Refused("expired"), (), "KeyError"),
    ],
)
def test_a_broken_on_failure_hides_only_an_expected_error(task, error, throws, letter):
    @task(throws=throws, on_failure=lambda *_: {}["order"])
    def charge():
        raise error

    charge.delay()
    with pytest.warns(RuntimeWarning, match="outside body"):
        testing.drain(raise_errors=False)
    assert DeadLetter.objects.get().error_type == letter


@pytest.mark.parametrize("code", ["No site is configured", 0])
def test_a_tasks_own_exit_is_its_failure(child, code):
    errors = []

    @child.declare(atomic=True)
    def sync():
        Group.objects.create(name="half")
        sys.exit(code)

    @child.app.task(name="errback", shared=False, lazy=False)
    def errback(_request, error, _traceback):
        errors.append(error)

    result = sync.apply_async(link_error=errback.s())
    child.work()
    assert (attempts(), len(errors)) == ([("dead", "RuntimeError")], 1)
    assert f"sys.exit({code!r})" in DeadLetter.objects.get().message
    assert isinstance(result.result, RuntimeError)
    assert not Group.objects.filter(name="half").exists()


@pytest.mark.parametrize("cause", ["signal", "shutdown", "after the return"])
def test_any_other_exit_ends_the_process(child, monkeypatch, cause):
    @child.declare(for_task={"on_success": lambda *_: sys.exit(0)})
    def sync():
        if cause == "shutdown":
            monkeypatch.setattr("celery.worker.state.should_stop", 0)
        if cause != "after the return":
            sys.exit(signal.SIGTERM - 256 if cause == "signal" else 0)

    call = child.call(sync)
    with pytest.raises(SystemExit):
        child.attempt(call)
    assert attempts() == []


@pytest.mark.quick
def test_an_atomic_task_that_reports_a_failure_commits_once_and_can_be_replayed(task):
    state = "FAILURE"

    @task(bind=True, sekali={"atomic": True})
    def convert(self):
        Group.objects.create(name=str(Group.objects.count()))
        self.update_state(state=state, meta=ValueError())
        raise Ignore

    convert.delay()
    testing.drain(crash=True, raise_errors=False)
    assert (DeadLetter.objects.get().error_type, Group.objects.count()) == ("ReportedFailure", 1)
    state = "SKIPPED"
    replay()
    testing.drain()
    assert (Operation.objects.get().state, Group.objects.count()) == ("done", 2)


@pytest.mark.parametrize("end", [rescue.rescue_claims_of, rescue.end_stopped_claims_of])
@pytest.mark.parametrize("process", ["gone", "gone.threads"])
def test_without_rerun_lost_only_a_replay_runs_a_lost_call(task, end, process):
    result = task(name="pay", sekali={"rerun_lost": False})(lambda: "paid").delay()
    claim(process)
    end(process)
    testing.drain(skip_waits=True)
    assert isinstance(result.result, WorkerLostError)
    replay()
    testing.drain()
    assert Operation.objects.get().result == "paid"


@pytest.mark.quick
@pytest.mark.parametrize(("own", "state"), [({}, "dead"), ({"rerun_lost": True}, "pending")])
def test_a_task_overrides_the_applications_rerun_lost(db, durable_app, own, state):
    make_durable(durable_app, rerun_lost=False)
    declaration.declare(declare(durable_app, lambda: None, name="other"))
    declare(durable_app, lambda: None, name="pay", sekali=own).delay()
    claim()
    rescue.end_stopped_claims_of("gone")
    assert Operation.objects.values_list("state", "losses").get() == (state, int(state == "dead"))


def test_rerun_lost_holds_if_the_rescuer_does_not_know_the_task(task, monkeypatch):
    task(name="pay", sekali={"rerun_lost": False})(lambda: "paid").delay()
    claim()
    monkeypatch.setattr(rescue, "_final_kinds", list)
    rescue.rescue_claims_of("gone")
    testing.drain(raise_errors=False)
    assert attempts() == [("lost", "WorkerLost"), ("dead", "WorkerLost")]


def test_the_list_marks_a_call_that_is_done_after_a_lost_attempt(db, durable_app, admin_client):
    pay = declare(
        durable_app,
        lambda self: self.request.retries or self.retry(),
        name="pay",
        bind=True,
        sekali={"rerun_lost": True},
    )
    pay.delay()
    claim()
    rescue.rescue_claims_of("gone")
    pay.delay()
    testing.drain(skip_waits=True)
    page = admin_client.get(reverse("admin:operations_operation_changelist"))
    assert page.text.count("after a lost attempt") == 1
