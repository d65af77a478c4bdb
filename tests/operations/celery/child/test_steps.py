"""What only a Celery task can get wrong with steps. ``tests/contract`` has the rest."""

from contextlib import suppress
from functools import partial

import pytest
from celery import Task
from celery.exceptions import Ignore, Retry
from django.core.exceptions import ImproperlyConfigured

from operations import BadResult, NotReady, current_claim, operation
from operations.celery.tasks import declaration, durability
from operations.models import DeadLetter, Operation, Step
from operations.store.ended import dead_letters
from operations.store.ending import rescue
from operations.store.running import task_payloads
from operations.testing import drain

pytestmark = pytest.mark.slow


@pytest.fixture
def task(db, durable_app):
    """Declares a bound task with steps."""

    def declare(function, **options):
        options = {"bind": True, "shared": False, "sekali": {"steps": True}} | options
        return durable_app.task(name=f"steps.{function.__name__}", lazy=False, **options)(function)

    return declare


def double(self, number):
    return current_claim().step("double", lambda: 2 * number)


def error_of_only_call():
    drain(skip_waits=True, raise_errors=False)
    assert Operation.objects.count() == 1
    return DeadLetter.objects.get().message


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"args": [2]}, "other arguments"),
        ({"kwargs": {"size": 2}}, "other arguments"),
        ({"throw": False}, "throw=False"),
    ],
)
def test_a_retry_must_continue_the_same_call(task, options, message):
    @task
    def load(self, page, size=1):
        self.retry(**options)

    load.delay(1)
    assert message in error_of_only_call()


def test_a_retry_may_spell_out_its_arguments_and_be_asked_for_twice(task):
    keys = []

    @task
    def load(self, page):
        current_claim().call("fetch", keys.append)
        if not self.request.retries:
            with suppress(Retry):
                self.retry(args=(page,), kwargs={})
            self.retry()

    load.delay(1)
    drain(skip_waits=True)
    assert (Operation.objects.get().state, len(keys)) == ("done", 1)


@pytest.mark.parametrize("how", ["json", "pickle", "eagerly"])
@pytest.mark.parametrize("spells_out", [False, True])
def test_a_retry_has_the_arguments_that_its_steps_belong_to(task, durable_app, how, spells_out):
    sent, errors = [], [OSError(), OSError()]

    def send(address, _key):
        if address == "b" and errors:
            raise errors.pop()
        sent.append(address)

    def mail(self, addresses):
        for number in range(len(addresses)):
            try:
                current_claim().call(f"mail {number}", partial(send, addresses.pop(0)))
            except OSError as error:
                self.retry([addresses] if spells_out else None, exc=error)

    durable_app.conf.accept_content = ["json", "pickle"]
    declared = task(mail, serializer="pickle" if how == "pickle" else "json")
    (declared.apply if how == "eagerly" else declared.apply_async)([list("abc")])
    drain(skip_waits=True)
    assert sent == list("abc")


def test_a_task_without_steps_retries_with_its_changed_list(task):
    def send(self, ids):
        if self.request.retries:
            return ids
        ids.pop(0)
        raise OSError

    task(send, sekali={}, autoretry_for=(OSError,)).delay([1, 2])
    drain(skip_waits=True)
    assert Operation.objects.get().result == [2]


@pytest.mark.parametrize("how", ["directly", "eagerly", "itself"])
@pytest.mark.filterwarnings("ignore:.*ignores steps in an eager call")
def test_a_task_inside_another_gets_no_steps(task, how):
    inner = task(double)

    @task
    def outer(self, number):
        if number == 0:
            return double(self, number)
        if how == "eagerly":
            return inner.apply([0], throw=True)
        return self(0) if how == "itself" else inner(0)

    outer.delay(1)
    assert "inside another job" in error_of_only_call()


def test_a_task_inside_an_operation_gets_no_steps(task):
    inner = task(double)
    operation("t.outer", atomic=False, max_retries=0)(lambda: inner(1)).enqueue()
    assert "inside another job" in error_of_only_call()


def test_a_base_class_with_its_own_call_is_no_nesting(task):
    class Wrapping(Task):
        def __call__(self, *args, **kwargs):
            return super().__call__(*args, **kwargs)

    task(double, base=Wrapping).delay(2)
    drain()
    assert Operation.objects.get().result == 4


def test_a_task_cannot_end_its_call_behind_celerys_back(task):
    @task
    def hasty(self):
        current_claim().step("last", lambda: current_claim().finish())

    hasty.delay()
    assert "For finish(), declare an @operation" in error_of_only_call()


def test_a_lost_claim_is_neither_a_failure_nor_a_retry(task):
    runs, hooks = [], []

    def unlucky(self):
        runs.append(self.request.retries)
        if len(runs) == 1:
            rescue.return_claims_of(Operation.objects.get().claimed_by)
        return double(self, 1)

    def note(*args):
        hooks.append(args)

    task(unlucky, autoretry_for=(Exception,), on_retry=note, on_failure=note).delay()
    drain(skip_waits=True)
    assert (Operation.objects.get().result, runs, hooks) == (2, [0, 0], [])


def test_celerys_rules_decide_about_a_result_that_cannot_be_stored(task):
    @task
    def odd(self):
        current_claim().call("fetch", lambda _: "x" * 300_000)

    odd.delay()
    drain(raise_errors=False)
    assert DeadLetter.objects.get().error_type == BadResult.__name__


@pytest.mark.parametrize("how", ["waits", "waits by retry", "retries", "reports a failure"])
def test_a_step_is_tried_again_if_the_task_raises_from_its_error(task, settings, how):
    settings.SEKALI_DEFER_LIMIT = 2000
    answers = iter(["down", "1"])

    @task
    def fetch(self):
        try:
            return current_claim().step("ask", lambda: int(next(answers)))
        except ValueError as error:
            current_claim().step("notify", int)
            if how == "waits":
                raise NotReady(600) from error
            if how == "reports a failure":
                self.update_state(state="FAILURE", meta=OSError())
                raise Ignore from error
            other = OSError() if how == "retries" else NotReady(600)
            other.__cause__ = error
            return self.retry(exc=other)

    fetch.delay()
    drain(skip_waits=True, raise_errors=False)
    if how == "reports a failure":
        assert dead_letters.replay(DeadLetter.objects.get().pk, by=None)
        drain()
    assert Operation.objects.get().result == 1


@pytest.mark.parametrize("error", [None, OSError(), NotReady(1)])
def test_a_retry_inside_a_fallback_does_not_return_to_the_first_choice(task, error):
    charged = []

    @task
    def pay(self):
        def by_card(_key):
            charged.append("card")
            raise LookupError

        def by_bank(_key):
            charged.append("bank")
            if len(charged) == 2:
                self.retry(exc=error)

        try:
            current_claim().call("card", by_card)
        except LookupError:
            current_claim().call("bank", by_bank)

    pay.delay()
    drain(skip_waits=True)
    assert charged == ["card", "bank", "bank"]


def test_steps_must_be_declared(task):
    task(double, sekali={}).delay(1)
    assert "sekali={'steps': True}" in error_of_only_call()


def test_a_call_with_steps_needs_its_row(task):
    assert durability.options_needing_row(task(double)) == {"steps"}


@pytest.mark.parametrize("options", [{"steps": True, "atomic": True}, {"steps": "yes"}])
def test_a_wrong_declaration_is_refused(task, options):
    with pytest.raises(ImproperlyConfigured, match=r": steps (and atomic|takes)"):
        declaration.declare(task(double, sekali=options))


def test_without_a_stored_call_only_steps_raise(task):
    @task
    def report(self):
        current_claim().progress(1, 2)
        current_claim().check_cancelled()
        current_claim().call("send", str)

    with pytest.raises(RuntimeError, match=r"operations\.testing\.drain\(\)"):
        report()


@pytest.mark.parametrize("keeps", [False, True])
def test_results_and_caught_errors_are_erased_with_the_arguments(task, keeps):
    def greet(self, name):
        with suppress(ValueError):
            current_claim().step("parse", int, name)
        current_claim().step("copy", str, name)

    task(greet, sekali={"steps": True, "keep_arguments": keeps}).delay("Ada")
    drain(crash=True)
    if keeps:
        assert Step.objects.filter(result__contains="Ada").count() == 2
        task_payloads.erase_arguments({Operation.objects.get().pk: {}})
    assert list(Step.objects.values_list("name", "result")) == [("copy", "null")]


@pytest.mark.parametrize("wraps_error", [False, True])
def test_a_request_whose_result_cannot_be_stored_is_not_retried(task, wraps_error):
    keys = []

    def post(key):
        keys.append(key)
        if len(keys) == 1:
            raise ConnectionError
        return iter([])

    def announce(self):
        try:
            current_claim().call("post", post)
        except BadResult as error:
            if wraps_error:
                raise OSError from error
            raise

    task(announce, autoretry_for=(Exception,), max_retries=5).delay()
    message = error_of_only_call()
    assert len(keys) == 2
    assert "such as an id" in message
    assert "A replay repeats" in message


class Declined(ConnectionError):
    """Celery cannot pickle this error, and so gives ``Retry`` a copy."""

    def __init__(self, *, code):
        super().__init__(code, lambda: None)


@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize(
    ("way", "tries"), [("raise", 2), ("from", 2), ("exc", 2), ("other", 1), ("retry", 1)]
)
def test_a_step_is_tried_again_only_if_the_task_names_its_error(task, way, tries, is_eager):
    keys = []

    def charge(key):
        keys.append(key)
        raise Declined(code=5)

    def pay(self):
        try:
            current_claim().call("card", charge)
        except Declined as error:
            current_claim().step("tell", int)
            if way == "raise":
                raise
            if way in ("exc", "retry"):
                self.retry(exc=error if way == "exc" else None)
            raise OSError from (error if way == "from" else None)

    declared = task(pay, autoretry_for=(OSError,), max_retries=1)
    (declared.apply if is_eager else declared.delay)()
    drain(skip_waits=True, raise_errors=False)
    assert len(keys) == tries


def test_the_last_retry_with_another_error_names_no_step(task):
    keys = []

    def charge(key):
        keys.append(key)
        raise LookupError

    def pay(self):
        try:
            current_claim().call("card", charge)
        except LookupError:
            current_claim().call("wallet", str)
            self.retry(exc=OSError("The mail server is down."))

    task(pay, max_retries=0).delay()
    assert "A replay skips the step 'card'" in error_of_only_call()
    dead_letters.replay(DeadLetter.objects.get().pk, by=None)
    drain(raise_errors=False)
    assert len(keys) == 1
