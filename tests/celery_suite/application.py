"""What the tests' process and the outside worker share."""

import os

import redis
from celery.contrib.testing.app import TestApp
from t.integration import tasks

DURABLE = "DJANGO_SETTINGS_MODULE" in os.environ


def _redis_connection():
    return redis.Redis.from_url(os.environ["TEST_BACKEND"], socket_timeout=None)


# Celery's helper knows no password, and the lab's servers have one.
tasks.get_redis_connection = _redis_connection


def new_app(*arguments, **options):
    """Celery's application for tests, with the one line that a project adds."""
    app = TestApp(*arguments, **options)
    if DURABLE:
        from operations.celery import make_durable

        make_durable(app)
    return app
