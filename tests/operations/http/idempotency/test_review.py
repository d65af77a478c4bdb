"""``resend_requests(review=True)`` names the views that don't fit the transaction of a key."""

import warnings
from functools import partial
from unittest import mock

import pytest
from celery import Task, group
from celery.contrib.django.task import DjangoTask
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache, caches
from django.core.cache.backends.locmem import LocMemCache
from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from rest_framework.response import Response
from rest_framework.test import APIRequestFactory

from operations.api import idempotent
from operations.testing import resend_requests
from tests.lab.idempotent_site import Open, save, saved

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _local_cache(settings):
    local = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}
    settings.CACHES = settings.CACHES | {"default": local}


@pytest.fixture
def declare(durable_app):
    def declare(**options):
        @durable_app.task(name="shop.mail", base=DjangoTask, shared=False, lazy=False, **options)
        def mail():
            cache.add("the task's own lock", 1)

        return mail

    return declare


def warnings_of(send, *, review=True):
    with warnings.catch_warnings(record=True) as seen, resend_requests(review=review):
        warnings.simplefilter("always")
        send()
    return [str(each.message) for each in seen if each.category is RuntimeWarning]


def reviewed(site, action, *, review=True, key=None, **options):
    """Return the warnings of two requests to a new view that does this."""

    def handler(_request):
        action()
        return Response(status=201)

    def send():
        assert site.statuses(key=key) == [201, 201]

    site.serve(handler, **options)
    return warnings_of(send, review=review)


@pytest.mark.quick
def test_it_warns_once_of_a_lock_in_a_cache_and_only_if_asked(site, either_mode):
    lock = lambda: cache.add("seat:7", 1)  # noqa: E731
    assert reviewed(site, lock, review=False) == []
    [warning] = reviewed(site, lock)
    assert all(text in warning for text in ("Act.post", "add('seat:7')", "Sekali lease"))
    assert warnings_of(partial(site.send, key=None)) == []
    assert len(reviewed(site, lock, key="own", required=True)) == 1


def test_it_warns_of_the_lock_of_django_redis(site, settings, cache_server):
    def lock():
        with caches["locks"].lock("seat:7"):
            pass

    redis = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": cache_server.url}
    settings.CACHES = settings.CACHES | {"locks": redis}
    [warning] = reviewed(site, lock)
    assert "lock('seat:7')" in warning


def test_other_uses_of_a_cache_give_no_warning(site):
    lock = lambda *_: cache.add("seat:7", 1)  # noqa: E731
    assert reviewed(site, lambda: cache.get_or_set(save().name, 1)) == []
    assert reviewed(site, lambda: SessionStore().create()) == []
    assert reviewed(site, lambda: transaction.on_commit(lock)) == []
    assert reviewed(site, transaction.atomic(lock), atomic=False) == []
    assert reviewed(site, save, attributes={"check_permissions": lock}) == []


@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize(
    ("sekali", "finding"),
    [(False, "not durable"), ({"transactional": False}, "not transactional"), ({}, None)],
)
def test_it_warns_of_a_call_that_leaves_before_the_commit(site, declare, is_eager, sekali, finding):
    task = declare(sekali=sekali)
    task.app.conf.task_always_eager = is_eager
    other = group(task.s()).delay if is_eager else partial(task.app.send_task, task.name)
    for call in (task.delay, other):
        found = reviewed(site, call)
        assert [f"shop.mail, which is {finding}" in each for each in found] == [True] * bool(
            finding
        )
    assert reviewed(site, lambda: task.delay_on_commit()) == []  # noqa: PLW0108


def test_it_warns_of_a_call_from_the_views_own_hook(site, either_mode, jobs):
    @jobs.declare()
    def publish(): ...

    call = publish.delay if jobs.is_task else publish.enqueue
    assert reviewed(site, call) == []
    [warning] = reviewed(site, lambda: transaction.on_commit(call))
    assert "contract.publish from its own on_commit hook" in warning


def test_a_test_case_that_runs_the_hooks_gets_the_warning(
    db, declare, django_capture_on_commit_callbacks
):
    hook = partial(declare().delay)

    @idempotent(atomic=True)
    class Publish(Open):
        def post(self, _request):
            transaction.on_commit(hook)
            return Response()

    def send():
        with django_capture_on_commit_callbacks() as hooks:
            Publish.as_view()(APIRequestFactory().post("/"))
        assert (hooks, hooks[0].func) == ([hook], hook.func)
        hooks[0]()

    [warning] = warnings_of(send)
    assert "Publish.post" in warning


def test_one_warning_has_all_findings_and_follows_the_commit(site, declare):
    task = declare(sekali=False)
    site.serve(lambda _: Response([save().pk, cache.add("seat", 1), task.delay().id]))
    with resend_requests(review=True):
        error = site.send(key=None).exc_info[1]  # This project turns warnings into errors.
    assert ("add('seat')" in str(error), "not durable" in str(error), saved()) == (True, True, 1)


def test_a_mock_gets_the_same_arguments(site, declare):
    task = declare()
    with mock.patch.object(Task, "apply_async") as sent:
        assert reviewed(site, lambda: task.apply_async([7])) == []
    sent.assert_called_with([7])


def test_nothing_stays_patched(site):
    classes = LocMemCache, Task, BaseDatabaseWrapper
    reviewed(site, save, review=False)
    before = [dict(vars(cls)) for cls in classes]
    with resend_requests(review=True):
        assert len(reviewed(site, lambda: cache.add("seat", 1))) == 1
        assert vars(LocMemCache) != before[0]
    assert [dict(vars(cls)) for cls in classes] == before


def test_a_wrapper_that_was_added_in_the_block_stays(monkeypatch):
    """``make_durable()`` adds its own when a test first imports the Celery application."""
    monkeypatch.setattr(Task, "apply", Task.apply)
    with resend_requests(review=True):
        later = Task.apply = lambda *_: None
    assert Task.apply is later


@pytest.mark.parametrize(
    ("sekali", "advice"),
    [
        ({}, "delay()"),
        ({"transactional": False}, "delay_on_commit()"),
    ],
)
def test_the_advice_for_a_call_from_a_hook(site, declare, sekali, advice):
    task = declare(sekali=sekali)
    [warning] = reviewed(site, lambda: transaction.on_commit(task.delay))
    assert f"Call it in the view, with {advice} for" in warning
