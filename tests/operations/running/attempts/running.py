"""Attempts in the test's own process."""

import logging
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connection

from operations.engine.attempts.executor import execute
from operations.models import Attempt, Operation
from operations.running.attempts import stored_log
from tests.lab.scripted.models import Effect


def attempt(handle):
    """Make one attempt as a worker does, and return the operation afterwards."""
    execute(handle.id, handle.kind, process="test:1")
    return row(handle)


def row(handle):
    return Operation.objects.get(pk=handle.id)


def failures():
    return list(Attempt.objects.exclude(error_type="").values_list("error_type", "message"))


def write(claim, label="x"):
    Effect.objects.create(operation_id=claim.id, epoch=claim.epoch, label=label)
    return label


def written():
    return list(Effect.objects.order_by("pk").values_list("label", flat=True))


def sql(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def elsewhere(function):
    """Call it on another database connection."""

    def call():
        try:
            return function()
        finally:
            connection.close()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(call).result()


@pytest.fixture
def listen(database, broker, monkeypatch):
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    for logger in loggers:
        if isinstance(logger, logging.Logger):
            monkeypatch.setattr(logger, "handlers", list(logger.handlers))
    return stored_log.listen
