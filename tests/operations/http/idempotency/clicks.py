"""Submits a form with a key, or again while its first click still runs."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from functools import partial

from django.db import connection
from django.db.models import F

from operations.api import idempotent
from operations.models import StoredResponse
from tests.lab.idempotent_site import closing
from tests.lab.waiting import PATIENCE
from tests.operations.http.idempotency.browser import HTMX, NAVIGATION, add

KEY = "0f8fad5b-d9cb-469f-a165-70867728950e"
INPUT = f'<input name="idempotency_key" value="{KEY}">'
APP = NAVIGATION | {"X-Requested-With": "com.example.app"}
keyed = idempotent(atomic=True, field="idempotency_key")


def send(browser, headers=HTMX, **fields):
    return browser.submit(headers, **{"idempotency_key": KEY} | fields)


def let_pass(seconds):
    time = timedelta(seconds=seconds)
    StoredResponse.objects.update(
        ended_at=F("ended_at") - time, repeated_at=F("repeated_at") - time
    )


def waiting_clicks():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 2 "
            "AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
        )
        return cursor.fetchone()[0]


@contextmanager
def first_click_running(browser, ending=add, sent=None, **options):
    """Yield a function that clicks again. The first click ends when the block does.

    :param sent: the arguments of each click's ``submit()``
    """
    sent = sent or {}
    has_begun, may_end = threading.Event(), threading.Event()

    def view(request):
        if has_begun.is_set():
            return add(request)
        has_begun.set()
        assert may_end.wait(PATIENCE)
        return ending(request)

    browser.serve(idempotent(**{"atomic": True} | options)(view))
    with ThreadPoolExecutor(8) as pool:
        try:
            pool.submit(closing, partial(browser.dropping_responses().submit, **sent))
            assert has_begun.wait(PATIENCE)
            yield lambda who=None, **edits: pool.submit(
                closing, partial((who or browser.dropping_responses()).submit, **sent | edits)
            )
        finally:
            may_end.set()
