"""What a project's tests see in eager mode, in ``stored_calls()`` and with ``raise_errors``."""

import inspect
import threading
import traceback
from contextlib import suppress
from decimal import Decimal

import pytest
from celery import Celery, Task
from django.contrib.auth.models import Group
from django.db import ProgrammingError, connection, transaction
from django.db.transaction import TransactionManagementError
from django.test import TestCase

from locks.cache import CacheEntry
from locks.cache.definition import definitions
from operations import Handle, NotReady, Refused, current_claim, operation, testing
from operations.celery import make_durable
from operations.celery.eager import applying
from operations.celery.tasks import declaration
from operations.errors import BadResult, OperationNotFound
from operations.models import DeadLetter, Operation
from tests.lab.durable.applications import closing
from tests.lab.submit_site import SubmitViewSite
from tests.lab.tenants import SEPARATE, tenant
from tests.locks.cache.cached_function import declare

pytestmark = pytest.mark.slow


@pytest.fixture
def app(settings):
    settings.EAGER_TASK_ALWAYS_EAGER, settings.EAGER_BROKER_URL = True, "memory://"
    with closing(Celery("shop", set_as_current=False, fixups=[])) as app:
        make_durable(app)
        app.config_from_object("django.conf:settings", namespace="EAGER")
        yield app


def task(app, **options):
    return app.task(shared=False, lazy=False, **options)


def count() -> int:
    return Group.objects.filter(name="red").count()


def create():
    Group.objects.create(name="red")


def fail():
    create()
    raise KeyError("red")


def events(caplog, name):
    return [record.reason for record in caplog.records if record.msg == name]


@pytest.mark.quick
def test_an_atomic_task_rolls_back(app_with_db, caplog):
    app_with_db.conf.task_always_eager = True
    assert task(app_with_db, sekali={"atomic": True})(fail).delay().state == "FAILURE"
    assert count() == len(events(caplog, "task_options_ignored")) == 0


def test_a_direct_call_stays_plain(app, db):
    @task(app, bind=True, sekali={"atomic": True})
    def add(_self, _size=1):
        fail()

    add.delay()
    with pytest.raises(KeyError):
        add()
    assert (count(), str(inspect.signature(add.run))) == (1, "(_size=1)")


@pytest.fixture
def reds(cache_server):
    yield CacheEntry("reds", key="", load=count, ttl=600)
    del definitions["reds"]


def test_a_test_without_a_database_gets_no_query(app, reds):
    @task(app, sekali={"atomic": True, "invalidates": [reds.on()]})
    def atomic():
        return 1

    @task(app, sekali={"steps": True})
    def stepped():
        return current_claim().step("two", lambda: 2)

    assert (atomic.delay().get(), stepped.delay().get()) == (1, 2)


@pytest.mark.parametrize("atomic", [True, False])
def test_a_link_reads_no_stale_value(app, database, reds, atomic):
    seen = [reds.get()]

    @task(app)
    def read(_):
        seen.append(reds.get())

    add = task(app, sekali={"atomic": atomic, "invalidates": [reds.on()]})(create)
    add.apply_async(link=read.s())
    assert seen == [0, 1]


def test_a_task_that_enters_a_tenant_invalidates_for_that_tenant(app, db, settings, request):
    settings.CACHES, settings.SEKALI_CACHE_URL = {"default": SEPARATE}, "memory://"
    total = declare(count, name="total")
    request.addfinalizer(lambda: definitions.pop("total"))
    add = task(app, sekali={"invalidates": [total.on()]})(tenant("red")(create))
    assert tenant("red")(total)() == 0
    tenant("public")(add.delay)()
    assert tenant("red")(total)() == 1


def test_a_caught_error_of_raw_sql_fails_an_atomic_task(app, database):
    @task(app, sekali={"atomic": True})
    def add():
        create()
        with suppress(ProgrammingError):
            connection.cursor().execute("SELECT nothing")

    assert (type(add.delay().result), count()) == (TransactionManagementError, 0)


@pytest.mark.filterwarnings("ignore:A transaction has rolled back")
def test_an_invalidation_hides_no_error(app, database, reds):
    @task(app, sekali={"invalidates": [reds.on()]})
    def broken():
        connection.cursor().execute("SELECT nothing")

    with pytest.raises(ProgrammingError), transaction.atomic():
        broken.apply(throw=True)


class OwnCall(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


@pytest.mark.quick
def test_steps_keep_results_and_keys_across_retries(app, db):
    keys, prices = [], [Decimal(2), Decimal(1)]

    def charge(key):
        keys.append(key)
        if len(keys) == 1:
            raise ConnectionError

    @task(app, autoretry_for=(ConnectionError,), sekali={"steps": True})
    def pay():
        price = current_claim().step("price", prices.pop)
        current_claim().call("charge", charge)
        return price

    assert (pay.delay().get(), pay.delay().get()) == (Decimal(1), Decimal(2))
    assert keys[0] == keys[1] != keys[2]


@pytest.mark.parametrize("base", [Task, OwnCall])
def test_a_direct_call_does_not_share_the_steps(app, db, base):
    @task(app, base=base, sekali={"steps": True})
    def nest(*, is_outer):
        if is_outer:
            with pytest.raises(RuntimeError, match="Steps need a stored call"):
                nest(is_outer=False)
        return current_claim().call("key", str)

    result = nest.delay(is_outer=True)
    assert result.get().startswith(result.id)


def test_a_result_that_cannot_be_stored_repeats_no_request(app, db):
    keys = []

    @task(app, autoretry_for=(Exception,), sekali={"steps": True})
    def post():
        current_claim().call("post", lambda key: keys.append(key) or threading.Lock())

    assert isinstance(post.delay().result, BadResult)
    assert len(keys) == 1


def test_apply_runs_no_steps_in_production_or_in_a_stored_call(durable_app, db, monkeypatch):
    @task(durable_app, sekali={"steps": True})
    def charge():
        current_claim().call("charge", str)

    @task(durable_app)
    def outer():
        charge.apply(throw=True)

    assert charge.apply().state == "SUCCESS"
    outer.delay()
    with pytest.warns(RuntimeWarning, match="ignores steps"), pytest.raises(RuntimeError):
        testing.drain()
    monkeypatch.setattr(applying, "current_test", lambda: None)
    assert "Steps need a stored call" in str(charge.apply().result)


@pytest.mark.quick
def test_other_options_warn_once(app, db):
    read = task(app, sekali={"resource": "all", "rate": "1/s", "atomic": True})(count)
    with pytest.warns(RuntimeWarning, match="count ignores resource in an eager call") as warned:
        assert [read.delay().get() for _ in range(2)] == [0, 0]
    assert len(warned) == 1


@pytest.mark.parametrize("is_eager", [True, False])
@pytest.mark.parametrize("option", [{"atomic": True}, {"resource": "all"}])
def test_a_loop_refuses_an_option_that_changes_how_a_call_runs(durable_app, db, is_eager, option):
    durable_app.conf.task_always_eager = is_eager
    read = task(durable_app, sekali=option)(count)
    for loop in read.chunks([()] * 4, 2), read.map([]), read.starmap([()]):
        with pytest.raises(TypeError, match=rf"without {min(option)} inside chunks.*group\(\)"):
            loop.apply_async()
    assert not Operation.objects.exists()


def test_a_refused_loop_in_a_chain_leaves_a_dead_letter(durable_app, db):
    read = task(durable_app, sekali={"atomic": True})(count)
    (read.si() | read.starmap([()])).delay()
    testing.drain(raise_errors=False)
    assert "Use a group()" in DeadLetter.objects.get().message


def test_a_loop_takes_other_options(durable_app, db):
    options = {"atomic": False, "cancellable": True, "rerun_lost": True, "keep_arguments": True}
    result = task(durable_app, sekali=options)(count).starmap([()]).delay()
    testing.drain()
    assert result.get() == [0]


@pytest.mark.quick
@pytest.mark.parametrize("fixture", ["db", "database"])
def test_one_test_stores_its_calls(app, request, settings, cache_server, fixture):
    request.getfixturevalue(fixture)
    sent, site = [], SubmitViewSite()
    settings.ROOT_URLCONF = site

    @task(app)
    def mail(sku: str):
        sent.append(sku)

    site.serve(mail)
    with testing.stored_calls():
        for _ in range(2):
            assert site.post().status_code == 202
            result = mail.apply_async(["ink"], key="ink")
        assert sent == []
        testing.drain()
    assert (Handle(result.id).state, sent) == ("done", ["pen", "ink"])
    assert "stored_calls()" in site.check()[0].msg
    with pytest.warns(RuntimeWarning, match="ignores its key.*stored_calls"):
        result = mail.apply_async(["ink"], key="ink")
    with pytest.raises(OperationNotFound, match="stored_calls"):
        Handle(result.id).refresh()
    with pytest.raises(ValueError, match="stored_calls"):
        app.send_task(mail.name, ["ink"], key="ink")


def test_eager_mode_returns_after_an_error(app_with_db):
    app_with_db.conf.task_always_eager = True
    broken = task(app_with_db)(fail)
    declaration.kind_of(broken)  # as at the start of a project
    with pytest.raises(KeyError), testing.stored_calls():
        broken.delay(), testing.drain()
    assert app_with_db.conf.task_always_eager


@pytest.mark.parametrize("why", ["task_always_eager", "memory://"])
def test_drain_warns_if_it_runs_nothing(app, db, settings, why):
    settings.EAGER_TASK_ALWAYS_EAGER = why == "task_always_eager"
    with pytest.warns(RuntimeWarning, match=why):
        testing.drain()
    with testing.stored_calls():
        testing.drain()
    operation(count).enqueue()
    testing.drain()


@pytest.fixture(params=["task", "operation"])
def call(request, durable_app, db):
    def call(function, **options):
        if request.param == "task":
            return Handle(task(durable_app, **options)(function).delay().id)
        return operation(**options)(function).enqueue()

    return call


@pytest.mark.quick
def test_drain_finishes_and_then_raises_the_first_error(call):
    def broken():
        try:
            fail()
        except KeyError as error:
            raise OverflowError from error

    def also_broken():
        raise IndexError

    *_, last = call(broken, max_retries=0), call(also_broken, max_retries=0), call(count)
    with pytest.raises(OverflowError) as raised:
        testing.drain()
    text = "".join(traceback.format_exception(raised.value))
    assert ("in broken" in text, "in fail" in text) == (True, True)
    assert Handle(last.id).state == "done"


def test_without_raise_errors_a_dead_letter_passes(call):
    handle = call(fail)
    testing.drain(skip_waits=True, raise_errors=False)
    testing.drain(raise_errors=True)
    assert Handle(handle.id).state == "dead"


@pytest.mark.parametrize(
    ("error", "state"),
    [(ConnectionError(), "pending"), (NotReady(600), "pending"), (Refused("no", "No."), "failed")],
)
def test_expected_errors_are_not_raised(call, error, state):
    def work():
        raise error

    handle = call(work, autoretry_for=(ConnectionError,))
    testing.drain(once=True)
    assert Handle(handle.id).state == state


def test_an_error_that_a_retry_overcomes_is_not_raised(db):
    divisors = [1, 0]

    @operation
    def divide() -> float:
        return 1 / divisors.pop()

    handle = divide.enqueue()
    testing.drain(skip_waits=True)
    assert handle.wait() == 1


@pytest.mark.parametrize(
    ("send", "end", "warns"),
    [
        (lambda child: child.delay(), fail, True),
        (lambda child: (child.si() | child.si()).delay(), fail, True),
        (lambda child: child.delay(), lambda: transaction.set_rollback(True), True),
        (lambda child: child.delay(), create, False),
        (lambda child: transaction.on_commit(child.delay), fail, False),
        (lambda child: child(), fail, False),
    ],
)
@pytest.mark.usefixtures("db")
def test_a_rollback_after_a_child_has_run_warns(app, recwarn, send, end, warns):
    child = task(app, name="count")(count)

    @task(app, sekali={"atomic": True})
    def parent():
        send(child)
        end()

    parent.delay()
    assert has_warned_of_rollback(recwarn) == warns


def has_warned_of_rollback(recwarn):
    texts = [str(each.message) for each in recwarn]
    return any("rolled back after count had run" in t and "transactional" in t for t in texts)


@pytest.mark.parametrize("fixture", ["db", "database"])
@pytest.mark.parametrize(
    ("options", "rolls_back", "warns"),
    [
        ({}, True, True),
        ({}, False, False),
        ({"transactional": False}, True, False),
        (False, True, False),
    ],
)
def test_a_view_that_rolls_back_after_a_call_warns(
    request, app, recwarn, fixture, options, rolls_back, warns
):
    request.getfixturevalue(fixture)
    with transaction.atomic():
        with transaction.atomic():
            task(app, name="count", sekali=options)(count).delay()
        with transaction.atomic():
            transaction.set_rollback(True)  # this doesn't undo the call
        assert not has_warned_of_rollback(recwarn)
        transaction.set_rollback(rolls_back)
    assert has_warned_of_rollback(recwarn) == warns


@pytest.mark.parametrize("fixture", ["db", "database"])
def test_the_rollback_of_a_test_case_stays_quiet(request, app, recwarn, fixture):
    request.getfixturevalue(fixture)
    blocks = TestCase._enter_atomics()
    with transaction.atomic():
        task(app, name="count")(count).delay()
    TestCase._rollback_atomics(blocks)
    assert not has_warned_of_rollback(recwarn)
