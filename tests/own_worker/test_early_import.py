"""``make_durable()`` runs in the project's package, before gevent patches and Django is set up."""

import json

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cold_starts")]

GEVENT = """
import json, sys
import mysite.celery
from operations.celery.application import make_durable
{more}
loaded = sorted({{"django.db", "psycopg"}} & sys.modules.keys())

from gevent import monkey, spawn
monkey.patch_all(ssl=False)
from django.core.wsgi import get_wsgi_application
get_wsgi_application()
from django.db import DatabaseError, connection

def request():
    try:
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
    except DatabaseError:
        return 500
    return 200

print(json.dumps([loaded, [spawn(request).get() for _ in range(2)]]))
"""


def test_each_greenlet_gets_its_own_connection(new_shop):
    shop = new_shop("durable")

    def serve(more=""):
        return json.loads(shop.python("-c", GEVENT.format(more=more)).splitlines()[-1])

    assert serve() == [[], [200, 200]]
    # The negative control.
    loaded, statuses = serve("import django.db; django.db.connection.vendor")
    assert (loaded, statuses[-1]) == (["django.db", "psycopg"], 500)


EARLIER_APP = """
import os
from django.apps import AppConfig

class Shop(AppConfig):
    name = "shop"

    def ready(self):
        if "CALLS_IN_READY" in os.environ:
            from shop.tasks import call_in_trace
            self.called = call_in_trace()
"""
CALLS = """
from celery import chord, shared_task, signals
from opentelemetry import propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from operations.observability import logs

# OpenTelemetry's instrumentation of Celery sends the trace in this way.
signals.before_task_publish.connect(lambda headers, **_: propagate.inject(headers), weak=False)

@shared_task(bind=True)
def traces_seen(self):
    return [self.request.traceparent[3:35], logs.current("trace_id")]

def call_in_trace():
    trace.set_tracer_provider(TracerProvider())
    with trace.get_tracer("shop").start_as_current_span("start") as span:
        results = traces_seen.delay(), chord([add.s(1, 2), add.s(3, 4)])(total.s())
    return f"{span.get_span_context().trace_id:032x}", *results

def outcome():
    from django.apps import apps
    from operations.models import Chord
    trace_id, traced, summed = apps.get_app_config("shop").called
    return [each == trace_id for each in traced.get(120)], summed.get(120), Chord.objects.count()
"""


def test_calls_in_ready_of_an_earlier_app_are_stored_with_their_trace(new_shop):
    shop = new_shop("durable")
    shop.project.append("shop/apps.py", EARLIER_APP)
    shop.project.append("shop/tasks.py", CALLS)
    shop.worker("-c 1")
    assert shop.evaluate("shop.tasks", "outcome()", CALLS_IN_READY="1") == [[True, True], 10, 1]
    shop.wait_until_settled()
    counts = {"traces_seen": 1, "add": 2, "total": 1}
    assert shop.stored_calls() == {(f"shop.tasks.{name}", "done"): n for name, n in counts.items()}


def test_a_project_without_the_app_is_warned(new_shop):
    shop = new_shop("durable")
    assert "operations.W033" not in shop.project.attempt("manage.py", "check").stderr
    shop.project.append("mysite/settings.py", "INSTALLED_APPS.remove('operations')")
    assert "operations.W033" in shop.project.attempt("manage.py", "check").stderr


EARLY_CONTROL = """
import django
from mysite.celery import app
revoke = app.control.revoke
django.setup()
from shop.tasks import add
revoke(add.apply_async((1, 2), countdown=600).id)
"""


def test_a_revoke_that_was_taken_before_django_cancels_stored_calls(new_shop):
    shop = new_shop("durable")
    shop.python("-c", EARLY_CONTROL)
    assert shop.stored_calls() == {("shop.tasks.add", "cancelled"): 1}


EAGER = """
import django
from celery import shared_task
from mysite.celery import app
django.setup()
from django.db import connection

@{decorator}(sekali={{"atomic": True}})
def is_atomic():
    return connection.in_atomic_block

print(is_atomic.apply().get())
"""


@pytest.mark.in_ci("shared_task")
@pytest.mark.parametrize("decorator", ["shared_task", "app.task"])
def test_eager_calls_keep_their_options_without_the_app(new_shop, decorator):
    """A project's test settings may leave the app out, and pytest doesn't use ``manage.py``."""
    shop = new_shop("durable")
    shop.project.append("mysite/settings.py", "INSTALLED_APPS.remove('operations')")
    assert shop.python("-c", EAGER.format(decorator=decorator)).split() == ["True"]


def test_the_public_names_can_be_imported_before_django_is_set_up(new_shop):
    new_shop("durable").python("-c", "from operations.celery import make_durable, task_options")
