"""Stored responses in the admin, in logs and metrics, and in housekeeping."""

import logging
from datetime import timedelta

import pytest
from celery.contrib.django.task import DjangoTask
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.db.models import F
from django.test.utils import CaptureQueriesContext
from rest_framework.response import Response

from operations.admin import search
from operations.models import Operation, StoredResponse
from operations.observability import logs, process_counts
from operations.operators.controls import unknown_outcomes
from operations.operators.erasure import personal_data
from operations.store.controls.audit import Author
from operations.store.housekeeping import prune
from tests.lab.idempotent_site import is_replay

pytestmark = pytest.mark.slow


def test_the_search_finds_the_calls_of_a_key(site, either_mode, jobs):
    @jobs.declare(for_task={"base": DjangoTask})
    def welcome(): ...

    def handler(_request):
        jobs.call(welcome)
        transaction.on_commit(lambda: jobs.call(welcome))
        if jobs.is_task:
            welcome.delay_on_commit()
        return Response()

    site.serve(handler)
    site.send(key="order-1")
    calls = set(Operation.objects.all())
    site.send(key="order-2")
    assert len(calls) == 2 + jobs.is_task
    assert set(search.matching(Operation.objects.all(), q="order-1")) == calls


def test_logs_have_the_key_but_not_the_body(site, caplog):
    caplog.set_level(logging.DEBUG, "operations")
    site.serve(lambda _: Response([logs.current("idempotency_key"), "private"]))
    with CaptureQueriesContext(connection) as queries:
        assert site.send(key="order-1").json()[0] == "order-1"
        shown = str(queries.captured_queries)
    site.send(key="order-1")
    (line,) = (each for each in caplog.records if each.msg == "request_replayed")
    assert line.idempotency_key == "order-1"
    assert "operations_storedresponse" in shown
    for form in ("private", b"private".hex()):
        assert form not in caplog.text + shown


def test_repeats_are_counted(site, monkeypatch):
    counted = []
    monkeypatch.setattr(process_counts, "add", counted.extend)
    site.serve()
    site.statuses(3)
    results = [series[-1] for series in counted if series[0] == "sekali_submissions_total"]
    assert results == ["accepted", "replayed", "replayed"]


@pytest.mark.quick
def test_a_key_is_known_until_it_is_pruned(site, settings, locks):
    settings.SEKALI_KEY_RETENTION = 3600
    site.serve()
    for key, minutes in {"old": 61, "young": 30}.items():
        site.send(key=key)
        earlier = F("expires_at") - timedelta(minutes=minutes)
        StoredResponse.objects.filter(key=key).update(expires_at=earlier)
    assert is_replay(site.send(key="old"))
    assert prune.prune()["keys"] == 1
    assert [is_replay(site.send(key=key)) for key in ("old", "young")] == [False, True]


@pytest.mark.parametrize("status", [500, None], ids=["failed", "killed"])
def test_an_unknown_outcome_is_kept_until_a_retention_after_its_check(site, locks, status):
    def prune_after(days):
        times = {name: F(name) - timedelta(days=days) for name in ("created_at", "expires_at")}
        StoredResponse.objects.update(**times)
        return prune.prune()["keys"]

    site.serve(atomic=False)
    site.send(key="known")
    site.send(key="unknown")
    StoredResponse.objects.filter(key="unknown").update(status=status, body=None, encrypted=None)
    assert (prune_after(30), site.send(key="unknown").status_code) == (1, 409)
    id = unknown_outcomes.unchecked().get().public_id
    unknown_outcomes.decide(id, unknown_outcomes.CHECK, Author("ada"), "The bank has it")
    assert (prune_after(2), site.send(key="unknown").status_code, prune_after(2)) == (0, 409, 1)


@pytest.mark.quick
def test_erasing_a_user_deletes_their_responses(site):
    site.serve()
    site.send(key="theirs")
    site.send(key="another", user=User.objects.create(username="other"))
    personal_data.erase(site.user.pk)
    assert StoredResponse.objects.get().key == "another"


class ToReplica:
    def db_for_read(self, *_, **__):
        return "replica"


def test_a_repeat_reads_no_replica(site, settings):
    settings.DATABASE_ROUTERS = [f"{__name__}.ToReplica"]
    site.serve()
    assert site.statuses() == [201, 201]
