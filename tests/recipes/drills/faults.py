"""Runs a story through a fault, and returns its outcome."""

from itertools import count
from unittest import mock

import httpx
import redis
from celery import Task
from celery.exceptions import SoftTimeLimitExceeded
from django.apps import apps
from django.conf import settings
from django.db import connection, connections
from drills import moments, stories
from drills.outside import world
from mail.models import Mail

from operations import testing
from operations.models import DeadLetter, Operation
from operations.store.ended import dead_letters

TIMEOUTS = {
    "request": httpx.ReadTimeout,
    "mail": TimeoutError,
    "write": SoftTimeLimitExceeded,
    "call": SoftTimeLimitExceeded,
}
BUGS = dict.fromkeys(["request", "mail", "write"], ZeroDivisionError)
#: Starting one of these again means a second trip, import, export or event.
NEW_EACH_TIME = ("trips", "catalog", "exports", "hooks")
_results = {}


def empty_redis():
    with redis.Redis.from_url(settings.SEKALI_REDIS_URL) as client:
        client.flushdb()


def begin(*recipes):
    """Forget earlier stories, and return the function that starts these."""
    world.reset()
    empty_redis()
    models = [model for name in settings.RECIPES for model in apps.all_models[name].values()]
    tables = [model._meta.db_table for model in (*models, DeadLetter)]
    with connection.cursor() as cursor:
        cursor.execute(";".join(f"DELETE FROM {table}" for table in tables))
    Operation.objects.all().delete()
    starts = {}
    for recipe in recipes:
        starts[recipe], _results[recipe] = getattr(stories, recipe)()
    return lambda: [start() for start in starts.values()]


def calls(*states):
    return list(Operation.objects.filter(state__in=states).values_list("kind", flat=True))


def outcome(recipe):
    return {
        "result": _results[recipe](),
        "inbox": sorted(mail for mail in world.inbox if f"@{recipe}.test" in mail),
        "queued": Mail.objects.filter(to__endswith=f"@{recipe}.test").count(),
        "unfinished": calls("pending", "running", "dead"),
    }


def drain(**options):
    testing.drain(skip_waits=True, raise_errors=False, **options)


def replay():
    letters = DeadLetter.objects.values_list("pk", flat=True)
    replayed = sum(dead_letters.replay(letter, by=None) for letter in letters)
    drain()
    return replayed


def undisturbed(recipe):
    begin(recipe)()
    testing.drain()
    return outcome(recipe)


def crashes(recipe):
    begin(recipe)()
    drain(crash="writes")
    return outcome(recipe)


def duplicates(recipe):
    """Make each call twice. The user also starts the story twice, and again at its end."""

    def twice(task, *args, **kwargs):
        task.apply_async(args, kwargs)
        return task.apply_async(args, kwargs)

    with mock.patch.object(Task, "delay", twice):
        start = begin(recipe)
        start()
        if recipe not in NEW_EACH_TIME:
            start()
            drain()
            start()
        drain()
    return outcome(recipe)


def timeouts(recipe, *, atomic_requests=False):
    with mock.patch.dict(connections.settings["default"], ATOMIC_REQUESTS=atomic_requests):
        return _at_each_moment(recipe, TIMEOUTS)


def bugs(recipe):
    return _at_each_moment(recipe, BUGS)


def _at_each_moment(recipe, errors):
    """Run the story once for each of its moments that ``errors`` lists, and fail there."""
    runs = []
    while run := _fail_once(recipe, errors, len(runs)):
        runs.append(run)
    return runs


def _fail_once(recipe, errors, position):
    start, positions, failed = begin(recipe), count(), []

    def fail(app, kind):
        is_own = recipe in (app, "seats")  # the only task of seats is that of mail
        if is_own and kind in errors and next(positions) == position:
            failed.append(kind)
            raise errors[kind]("from the drill")

    with moments.listening(fail):
        try:
            start()
        except errors["write"]:  # the user sees an error, and tries again
            start()
        drain()
    return failed and {"moment": failed[0], "replayed": replay(), "outcome": outcome(recipe)}


def start_for_worker(recipes):
    begin(*recipes)()


def drop_other_connections():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )


def reconnect():
    connections.close_all()
